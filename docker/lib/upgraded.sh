# Checks that a cluster is after `pgcm upgrade finish --delete-data` as it was before `start`, only newer.
# shellcheck shell=bash

# What an operator sees on each node, without the version.
# shellcheck disable=SC2016 # the node expands this
usual() {
  local node
  for node in "${pg_nodes[@]}"; do
    in_node "$node" sh -c 'pg_lsclusters --no-header | sed "s/,recovery//" | tr -s " "; ls /etc/pgsql-cluster-manager /etc/systemd/system
      systemctl list-units --plain --no-legend "pgcm-[hps]*" "patroni*" "pgcm-upgrade-*" | cut -d" " -f1
      find /etc/systemd/system -type l -printf "%P\n" | sort; ls -A /var/lib/pgcm 2> /dev/null; ls /var/lib/postgresql'
    as_postgres "$node" psql -XAt -c 'SELECT rolname FROM pg_roles WHERE oid = 10 OR oid >= 16384 ORDER BY 1' \
      -c 'SELECT type, database, user_name, address, auth_method FROM pg_hba_file_rules' \
      -c "SELECT name, setting FROM pg_settings WHERE name ~ '^(port|wal_level|max_(slot_wal|wal_send|replication_sl).*|data_directory|hba_file)$'"
  done | sed -E "s/\b$1\b/VERSION/g" | uniq
}

# The names of the checks for which `pgcm doctor` has something to say.
doubts() { in_node pg01 pgcm doctor | grep -oE '\[[a-z-]+\]$' | sort -u || true; }

note_usual() {
  usual "$old_version" | sort > "$work_dir/usual"
  doubts > "$work_dir/doubts"
}

is_as_before() {
  local node version="SELECT current_setting('server_version_num')::int / 10000"
  for node in "${pg_nodes[@]}"; do
    [ "$(as_postgres "$node" psql -XAtc "$version")" = "$new_version" ] || fail "psql on $node does not reach Postgres $new_version"
  done
  usual "$new_version" | sort | diff "$work_dir/usual" - || fail "the cluster is not as before the upgrade; see above"
  ! doubts | grep -vxFf "$work_dir/doubts" || fail "doctor has new findings: $(in_node pg01 pgcm doctor)"
  say "the cluster is as before, with Postgres $new_version"
}
