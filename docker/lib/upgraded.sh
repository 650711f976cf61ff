# Checks that a cluster is after `pgcm upgrade abort` as it was before `start`, and after `finish --delete-data` only newer.
# shellcheck shell=bash

# What an operator sees on each node, without the version. Patroni writes `pgpass` once a node has been a standby.
# shellcheck disable=SC2016 # the node expands this
usual() {
  local node
  for node in "${pg_nodes[@]}"; do
    in_node "$node" sh -c 'pg_lsclusters --no-header | sed "s/,recovery//" | tr -s " "; ls /etc/pgsql-cluster-manager /etc/systemd/system
      systemctl list-units --plain --no-legend "pgcm-[hps]*" "patroni*" "pgcm-upgrade-*" | cut -d" " -f1
      find /etc/systemd/system -type l -printf "%P\n" | sort; ls -A /var/lib/pgcm 2> /dev/null; ls -I pgpass /var/lib/postgresql
      find /var/lib/postgresql -maxdepth 3 \( -path "*/wal/*" -prune -o -name pg_wal \) -printf "%p %l\n"'
    as_postgres "$node" psql -XAt -c 'SELECT rolname FROM pg_roles WHERE oid = 10 OR oid >= 16384 ORDER BY 1' \
      -c 'SELECT type, database, user_name, address, auth_method FROM pg_hba_file_rules' \
      -c "SELECT name, setting FROM pg_settings WHERE name ~ '^(port|wal_level|max_(slot_wal|wal_send|replication_sl).*|data_directory|hba_file|log_min_duration_statement)$'"
  done | sed -E "/patroni@|pgpass|^host/! s/\b$1\b/VERSION/g" | uniq
}

# The names of the checks for which `pgcm doctor` has something to say.
doubts() { in_node "${pg_nodes[0]}" pgcm doctor | tee "$work_dir/doctor" | grep -oE '\[[a-z-]+\]$' | sort -u || true; }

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
  ! doubts | grep -vxFf "$work_dir/doubts" || fail "doctor has new findings: $(cat "$work_dir/doctor")"
  say "the cluster is as before, with Postgres $new_version"
}

# What `abort` must put back. The primary may have moved, and pgcm's proxy and the resource agent note that.
# shellcheck disable=SC2016 # the node expands this
restorable() {
  local node
  for node in "${pg_nodes[@]}"; do
    in_node "$node" sh -c 'find /etc /var/lib/pgcm/* -printf "%p %u:%g %m %l\n" 2> /dev/null; ls /var/lib/postgresql
      find /etc -type f ! -path "/etc/pgbouncer/pgbouncer.ini" ! -name "*.pgcm-route" -exec md5sum {} +' | sort
  done
  if [ "$kind" = patroni ]; then
    in_node pg01 sh -c 'patronictl show-config'
  else
    in_node pg01 sh -c 'cibadmin --query --scope configuration | grep -v "data-status\|last-lrm-refresh"'
  fi
  as_postgres pg01 pg_dumpall --schema-only | grep -v '^\\\(un\)\?restrict'
}
