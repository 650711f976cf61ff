# What the parts of docker/upgrade share: the data, the two ends of an upgrade, and programs that act as clients.
# shellcheck shell=bash

databases=(app app2 app3)
sequences=5000
programs=()

# upgrade_status FILTER: prints what jq finds in `pgcm upgrade status`.
upgrade_status() { in_node app01 sh -c "pgcm upgrade status --output json | jq -er '$1'"; }

# Prints the node of the primary of the cluster `old` or `new`.
primary_of() { upgrade_status ".$1.cluster.primary.name"; }

port_of() { if [[ $1 = old || ${MACHINES:-} = new ]]; then echo 5432; else echo 5433; fi; }

other_side() { if [ "$1" = old ]; then echo new; else echo old; fi; }

# sql SIDE DATABASE: runs its input as a superuser on the primary of that cluster.
sql() {
  local node
  node=$(primary_of "$1" < /dev/null) && as_postgres "$node" psql -XAtq -v ON_ERROR_STOP=1 -p "$(port_of "$1")" "$2"
}

# shellcheck disable=SC2016 # the node expands this
admit_databases() {
  local node
  for node in "${pg_nodes[@]}"; do
    if [ "$kind" = patroni ]; then
      in_node "$node" sh -ec 'sed -i "s/host app app/host all app/" /etc/patroni/config.yml; systemctl reload patroni'
    else
      as_postgres "$node" sh -ec 'echo "host all app samenet scram-sha-256" >> "$(psql -XAtc "SHOW hba_file")"
        psql -XAtc "SELECT pg_reload_conf()" > /dev/null'
    fi
  done
  for node in "${nodes[@]}"; do
    in_node "$node" sed -i '/^app = /{p;s/app/app2/g;p;s/app2/app3/g}' /etc/pgbouncer/pgbouncer.ini.template
  done
}

fill() {
  local database tables=${TABLES:-100}
  admit_databases
  for database in "${databases[@]}"; do
    [ "$database" = app ] || as_postgres "$first" createdb --owner app "$database"
    as_postgres "$first" psql -Xq -v ON_ERROR_STOP=1 "$database" > /dev/null <<END
CREATE EXTENSION hstore;
SET ROLE app;
CREATE TYPE mood AS ENUM ('low', 'high');
CREATE TYPE pair AS (number int, mood mood);
CREATE TABLE typed (id text PRIMARY KEY, mood mood, moods mood[], pair pair, tags hstore);
CREATE TABLE ledger (id bigserial PRIMARY KEY, filler text);
CREATE TABLE counted (counter int, value bigint, PRIMARY KEY (counter, value));
SELECT string_agg(format('CREATE SEQUENCE counter_%s; SELECT nextval(''counter_%s'')', n, n), '; ')
  FROM generate_series(1, $sequences) n GROUP BY n / 250 \\gexec
END
  done
  # Such a row takes a kilobyte.
  as_postgres "$first" psql -Xq -v ON_ERROR_STOP=1 app <<END
SELECT format('CREATE TABLE idle_%s AS SELECT id, repeat(md5(id::text), 30) AS filler FROM generate_series(1, %s) id',
              n, ${MEGABYTES:-100} * 1000 / $tables),
       format('ALTER TABLE idle_%s ADD PRIMARY KEY (id)', n) FROM generate_series(1, $tables) n \\gexec
END
}

# Notes the peak of memory of each pgcm on the machine that runs the commands.
# shellcheck disable=SC2016 # the node expands this
watch_memory() {
  docker exec --detach "$(container "$first")" sh -c \
    'while sleep 0.5; do for pid in $(pgrep -x pgcm); do grep VmHWM /proc/$pid/status; done; done > /root/memory'
}

# Does nothing if both clusters replicate already.
begin_upgrade() {
  local options=(--old-postgres)
  if [ "$(upgrade_status .state 2> /dev/null)" = replicating ]; then
    first=$(upgrade_status .old.cluster.primary.name)
    old_version=$(upgrade_status .old.version)
    new_version=$(upgrade_status .new.version)
    [ "${MACHINES:-}" != new ] || use_machines
    return
  fi
  [[ $kind != plain && ${FROM:-} != newest ]] || options=()
  ./start-cluster.sh down > /dev/null
  ./start-cluster.sh up --debian "$debian" "${options[@]}" > /dev/null
  plan_upgrade
  say "filling Postgres $old_version"
  fill
  follow_upgrade 1
  # Later commands may run anywhere.
  local node password=/etc/pgsql-cluster-manager/upgrade.password
  in_node "$first" cat "$password" > "$work_dir/password"
  for node in "${nodes[@]}"; do in_node "$node" sh -c "umask 077; cat > $password" < "$work_dir/password"; done
  [ "${MACHINES:-}" != new ] || add_machines
  watch_memory
  if [ "${MACHINES:-}" = new ]; then prepare_on_new_machines; else follow_upgrade 2; fi
  verify
}

verify() { in_node "$first" pgcm upgrade verify --attempts 10 2> /dev/null | sed '/^$/,$d'; }

# Prints what the upgrade has left on any node of both clusters.
leftovers() {
  local node port database
  for node in "${pg_nodes[@]}"; do
    for port in 5432 5433; do
      in_node "$node" pg_isready --quiet --port "$port" || continue
      for database in postgres "${databases[@]}"; do
        as_postgres "$node" psql -XAt -p "$port" "$database" -c "
          SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' UNION SELECT pubname FROM pg_publication
          UNION SELECT subname FROM pg_subscription UNION SELECT evtname FROM pg_event_trigger
          UNION SELECT nspname FROM pg_namespace WHERE nspname ~ 'pgcm'" 2>&1 | sed "s/^/$node:$port $database: /"
      done
    done
  done
  [ "$kind" = patroni ] || return 0
  for node in pg01 "$first"; do
    in_node "$node" sh -c 'find /etc/patroni -name config.yml -o -name "[0-9]*.yml" | xargs -I FILE patronictl -c FILE show-config' \
      || echo "$node: cannot look for upgrade_pgcm in Patroni's configuration"
  done | grep upgrade_pgcm
}

is_clean() { ! { leftovers || true; } | grep .; }

# Keeps the cluster that clients use.
end_upgrade() {
  local command=abort
  [ "$(upgrade_status .active)" = old ] || command=finish
  in_node "$first" pgcm upgrade "$command" --yes 2> /dev/null
  eventually is_clean
  say "nothing is left after $command"
}

# start_program NAME COMMAND…: runs a program of tests/applications next to the PgBouncer of app01.
start_program() {
  programs+=("$(container "$1")")
  docker rm --force "$(container "$1")" > /dev/null 2>&1
  docker run --detach --name "$(container "$1")" --volume "$root/tests/applications:/applications:ro" \
    --network "container:$(container app01)" pgcm-applications "${@:2}" > /dev/null
}

stop_programs() {
  [ ${#programs[@]} = 0 ] || docker rm --force "${programs[@]}" > /dev/null
  programs=()
}

# said NAME PATTERN: prints those lines of the program that match.
said() { docker logs "$(container "$1")" 2>&1 | { grep -E "$2" || true; }; }

# has_said NAME PATTERN COUNT: whether it has more such lines than that.
has_said() { [ "$(said "$1" "$2" | wc -l)" -gt "$3" ] || { said "$1" . | tail -n 5; false; }; }

# goes_on NAME [PATTERN]: waits for more commits of the program.
goes_on() {
  local pattern=${2:-^ok }
  LIMITS=2 eventually has_said "$1" "$pattern" "$(($(said "$1" "$pattern" | wc -l) + 20))"
}

has_no_errors() {
  goes_on ledger '^ok .* pooled'
  [ -z "$(said ledger '^error')" ] || fail "$1 gave clients errors: $(said ledger '^error' | tail -n 3)"
  say "$1: no error; the upgrade is $(upgrade_status .state)"
}

# Prints the flag of `pgcm upgrade switch` that leaves the active cluster, if it needs one.
direction() { [ "$(upgrade_status .active)" = old ] || echo --back; }

# Asserts that the active cluster has every acknowledged commit, and that clients have changed clusters $1 times.
check_ledger() {
  local moves=$1 lost changes
  said ledger '^ok ' | cut -d ' ' -f 2,3 | sort -n > "$work_dir/commits"
  lost=$(sql "$(upgrade_status .active)" app <<< 'SELECT id FROM ledger' | sort | comm -13 - <(cut -d ' ' -f 1 "$work_dir/commits" | sort))
  [ -z "$lost" ] || fail "these commits are lost, or their ID was given twice: $lost"
  changes=$(($(cut -d ' ' -f 2 "$work_dir/commits" | uniq | wc -l) - 1))
  [ "$changes" = "$moves" ] || fail "clients have moved $moves times, but the cluster that took commits changed $changes times"
}

# After a failover the rows must be compared again. Clients that bypass PgBouncer would spoil that.
is_ready_or_broken() {
  [ "$(upgrade_status .state)" != broken ] || return 0
  upgrade_status '.old, .new | .cluster.standbys | length' | grep -qv '^2$' && return 1
  if ! upgrade_status .verified_at; then
    docker kill --signal USR1 "$(container ledger)"
    verify || true
    docker kill --signal USR2 "$(container ledger)"
  fi
  # shellcheck disable=SC2046 # it may be no word
  in_node app01 pgcm upgrade switch $(direction) --dry-run --override direct-sessions 2> /dev/null
}
