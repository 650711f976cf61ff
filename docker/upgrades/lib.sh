# What the parts of docker/upgrade share: the data, and the beginning of an upgrade.
# shellcheck shell=bash

databases=(app app2 app3)
sequences=5000

# upgrade_status FILTER: prints what jq finds in `pgcm upgrade status`.
upgrade_status() { in_node app01 sh -c "pgcm upgrade status --output json | jq -er '$1'"; }

# Prints the node of the primary of the cluster `old` or `new`.
primary_of() { upgrade_status ".$1.cluster.primary.name"; }

port_of() { if [[ $1 = old || ${MACHINES:-} = new ]]; then echo 5432; else echo 5433; fi; }

other_side() { if [ "$1" = old ]; then echo new; else echo old; fi; }

# sql SIDE DATABASE: runs its input as a superuser on the primary of that cluster, also if that is fenced.
sql() {
  local node
  node=$(primary_of "$1" < /dev/null) && as_postgres "$node" env PGOPTIONS='-c default_transaction_read_only=off' \
    psql -XAtq -v ON_ERROR_STOP=1 -p "$(port_of "$1")" "$2"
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
  watch_memory "$first"
  if [ "${MACHINES:-}" = new ]; then prepare_on_new_machines; else follow_upgrade 2; fi
  verify
}

verify() { in_node "$first" pgcm upgrade verify --attempts 10 2> /dev/null | sed '/^$/,$d'; }

# Prints the flag of `pgcm upgrade switch` that leaves the active cluster, if it needs one.
direction() { [ "$(upgrade_status .active)" = old ] || echo --back; }
