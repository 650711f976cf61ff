# Problems that people had with their servers. Each is caused on the cluster of docker/playbook, and `pgcm doctor` must
# name it until it is corrected.
#
# Three more do no harm any more, as tests of the resource agent show: the packaged postgresql.conf comes back, a
# rewound node gets the keys of another one, and a node with mount points has to be built again.
# shellcheck shell=bash

# Commands for a node. They expand there.
# shellcheck disable=SC2016
restart='crm_standby --node $(hostname) --update on
  crm_resource --wait --timeout=60s
  crm_standby --node $(hostname) --delete
  crm_resource --wait --timeout=60s'
reload='runuser -u postgres -- psql -XAtc "SELECT pg_reload_conf()"'
conf='/etc/postgresql/*/main/conf.d/pgcm.conf'
hba='/etc/postgresql/*/main/pg_hba.conf'
passfile=passfile=/var/lib/postgresql/.pgpass

run_on() {
  in_node "$1" timeout 300 bash -ec "$2" > "$work_dir/problem.log" 2>&1 \
    || { tail -n 20 "$work_dir/problem.log" >&2; fail "this failed on $1: $2"; }
}

doctor() { in_node pg01 timeout 60 pgcm doctor || true; }

# expect_doctor yes|no WORDS: waits until `pgcm doctor` prints these words, or until it does not.
expect_doctor() {
  local deadline=$((SECONDS + 2 * hang_limit_s)) said found
  while true; do
    said=$(doctor)
    case "$said" in
      # It has not looked, or not everywhere.
      '' | *'not checked: '*) found= ;;
      *"$2"*) found=yes ;;
      *) found=no ;;
    esac
    [ "$found" != "$1" ] || return 0
    [ "$SECONDS" -lt "$deadline" ] || fail "does pgcm doctor say '$2'? Expected: $1. It says: $said"
    sleep 1
  done
}

# problem WORDS NODE CAUSE REMEDY: runs the commands CAUSE and REMEDY on a node. In between, `pgcm doctor` prints WORDS.
problem() {
  run_on "$2" "$3"
  expect_doctor yes "$1"
  run_on "$2" "$4"
  expect_doctor no "$1"
  say "pgcm doctor: $1"
}

# The command that sets a parameter of the resource, or without a value removes it.
parameter() {
  local change="--delete-parameter $1"
  [ $# = 1 ] || change="--set-parameter $1 --parameter-value='$2'"
  echo "crm_resource --resource Postgresql $change"
}

listen_at() { echo "sed -i \"s/^listen_addresses.*/listen_addresses = '$1'/\" $conf"; }

# Prints the primary, the synchronous standby and the other one.
roles() {
  in_node pg01 pgcm status --output json | in_node pg01 jq -r '[.cluster.primary.name]
    + (.cluster.standbys | sort_by(.sync_state != "sync") | map(.name)) | join(" ")'
}

cause_problems() {
  local primary target other
  read -r primary target other <<< "$(roles)"
  # This comes first: after a parameter has changed that needs no restart, Pacemaker no longer knows in maintenance mode
  # which node is promoted.
  problem "when maintenance mode ends, Pacemaker restarts Postgres" "$primary" \
    "crm_attribute --name maintenance-mode --update true; $(parameter start_opt '-c work_mem=5MB')" \
    "$(parameter start_opt); crm_attribute --name maintenance-mode --delete"
  # Before there was a check, the move was reversed after clients had waited. Later problems may make the other standby the
  # synchronous one.
  problem "$primary cannot log in to $target for replication" "$target" \
    "sed -i '1i host replication all all reject' $hba; $reload" "sed -i 1d $hba; $reload"
  problem "listen_addresses changed on $other" "$other" "$(listen_at localhost); $reload" "$(listen_at '*'); $reload"
  problem "Postgres does not listen at" "$other" "$(listen_at localhost); $restart" \
    "$(listen_at '*'); crm_resource --cleanup --resource Postgresql --node $other"
  problem "the log of Postgres on $other is lost" "$other" \
    "$(parameter logfile /dev/null); $restart" "$(parameter logfile); $restart"
  problem "keeps no WAL for $other" "$primary" "$(parameter replication_slots false)" "$(parameter replication_slots)"
  problem "Pacemaker ignores interleave of Postgresql" "$primary" \
    "crm_resource --resource Postgresql --meta --set-parameter interleave --parameter-value true --force" \
    "crm_resource --resource Postgresql --meta --delete-parameter interleave --force"
  problem "primary_conninfo_opt of Postgresql contains a password" "$primary" \
    "$(parameter primary_conninfo_opt "$passfile sslpassword=secret")" "$(parameter primary_conninfo_opt "$passfile")"
  cause_newer_library "$primary" "$other"
  cause_lost_wal "$primary" "$other"
}

# A standby has a newer C library. The order of C.UTF-8 never changes, so this needs a locale with another name.
cause_newer_library() {
  local primary=$1 other=$2 node
  for node in "${pg_nodes[@]}"; do run_on "$node" 'cp -r /usr/lib/locale/C.utf8 /usr/lib/locale/xx_XX.utf8'; done
  run_on "$primary" "runuser -u postgres -- psql -X -c \"CREATE COLLATION sorted (LOCALE = 'xx_XX.utf8')\" \
    -c \"CREATE DATABASE sorted TEMPLATE template0 LOCALE 'xx_XX.utf8'\""
  cc -shared -fPIC -nostdlib -o "$work_dir/newer.so" -x c - \
    <<< 'const char *gnu_get_libc_version(void) { return "2.99"; }'
  docker cp "$work_dir/newer.so" "$(container "$other"):/usr/lib/newer.so"
  problem "$other sorts text by libc 2.99" "$other" \
    "echo /usr/lib/newer.so > /etc/ld.so.preload; $restart" "rm /etc/ld.so.preload; $restart"
  run_on "$primary" \
    'runuser -u postgres -- psql -X -c "DROP DATABASE sorted WITH (FORCE)" -c "DROP COLLATION sorted"'
}

# Whether node $1 keeps no replication slot for node $2.
lacks_slot() {
  local slots="SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'pgcm_$2'"
  [ "$(in_node "$1" runuser -u postgres -- psql -XAtc "$slots")" = 0 ]
}

# The primary has removed WAL that a standby needs. The remedy is that of
# docs/guides/failures.md#a-standby-does-not-follow.
cause_lost_wal() {
  local primary=$1 other=$2
  run_on "$primary" "$(parameter replication_slots false)"
  run_on "$other" "crm_standby --node $other --update on; crm_resource --wait --timeout=60s"
  # The primary's next monitor drops the slot. Until then it keeps the WAL.
  eventually lacks_slot "$primary" "$other"
  # Each commit waits until the synchronous standby has the WAL that the checkpoint removes.
  run_on "$primary" "for _ in 1 2 3 4; do
    runuser -u postgres -- psql -X -c 'SELECT pg_switch_wal()' -c 'CREATE TABLE sent (); DROP TABLE sent' -c CHECKPOINT
  done"
  problem "has already been removed" "$other" "crm_standby --node $other --delete" \
    "crm_standby --node $other --update on
    crm_resource --wait --timeout=60s
    cd /var/lib/postgresql/*
    rm -r main
    runuser -u postgres -- pg_basebackup -D main -c fast -d 'host=$primary user=replication $passfile'
    $(parameter replication_slots)
    crm_standby --node $other --delete"
}
