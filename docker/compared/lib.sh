# What the compared clusters have in common. They begin as the playground without pgcm: the same machines, Postgres, PgBouncer, etcd.
# shellcheck shell=bash disable=SC2034

on() { local node=$1; shift; docker exec -i "$PGCM_CLUSTER-$node" "$@"; }

# Runs "$@" until it succeeds, at most 90 s.
eventually() {
  local deadline=$((SECONDS + 90))
  until "$@" > /dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { echo "not within 90 s: $*" >&2; return 1; }
    sleep 0.5
  done
}

# Points app01's PgBouncer to a fixed address. The rest of its configuration is that of the playground, which loses no
# time after a failover, unless `defaults` is given.
point_pgbouncer() {
  local host=$1 port=$2
  on app01 sed -i "s/^app = .*/app = host=$host port=$port dbname=app/" /etc/pgbouncer/pgbouncer.ini
  if [ "${3:-}" = defaults ]; then
    on app01 sed -i -E '/^(server_connect_timeout|server_login_retry|tcp_)/d' /etc/pgbouncer/pgbouncer.ini
  fi
  on app01 systemctl restart pgbouncer
  eventually on app01 env PGPASSWORD=app psql -h 127.0.0.1 -p 6432 -U app -c 'SELECT 1' app
}

# haproxy_for_patroni INTERVAL FALL RISE: HAProxy on app01, with the health checks that Patroni's manual describes.
haproxy_for_patroni() {
  local node
  for node in pg01 pg02 pg03; do on "$node" systemctl disable --quiet --now pgcm-quickack; done
  on app01 sh -c 'apt-get update -qq && apt-get install -qq -y haproxy' > /dev/null 2>&1
  {
    printf 'global\n  maxconn 1000\ndefaults\n  mode tcp\n  retries 2\n'
    printf '  timeout client 30m\n  timeout connect 4s\n  timeout server 30m\n  timeout check 5s\n'
    printf 'listen primary\n  bind *:5000\n  option httpchk OPTIONS /primary\n  http-check expect status 200\n'
    printf '  default-server inter %s fall %s rise %s on-marked-down shutdown-sessions\n' "$1" "$2" "$3"
    for node in pg01 pg02 pg03; do printf '  server %s %s:5432 maxconn 500 check port 8008\n' "$node" "$node"; done
  } | on app01 tee /etc/haproxy/haproxy.cfg > /dev/null
  on app01 systemctl restart haproxy
}

# shellcheck disable=SC2016 # pg01 expands this
patroni_switchover='patronictl switchover --force \
  --candidate "$(patronictl list --format json | jq -r ".[] | select(.Role == \"Sync Standby\") | .Member")"'

# The standbys restart one after the other. The switchover then restarts the old primary, as `pgcm restart` does.
# shellcheck disable=SC2016 # pg01 expands this
patroni_restart='
  members() { patronictl list --format json | jq -r ".[] | select($1) | .Member"; }
  for member in $(members ".Role != \"Leader\""); do
    patronictl restart --force "$(sed -n "s/^scope: //p" /etc/patroni/config.yml)" "$member" || exit
    until [ "$(members ".State == \"streaming\"" | wc -l) $(members ".Role == \"Sync Standby\"" | wc -l)" = "2 1" ]; do
      sleep 1
    done
  done
  '$patroni_switchover

# Stops Postgres, and removes pgcm's resource and its settings. Sets $floating_ip to a free address.
remove_pgcm() {
  local node
  on pg01 crm_resource --resource msPostgresql --meta --set-parameter target-role --parameter-value Stopped
  on pg01 crm_resource --wait --timeout 90
  on pg01 cibadmin --delete --scope resources --xml-text '<clone id="msPostgresql"/>'
  for node in pg01 pg02 pg03; do
    on "$node" sh -c 'cd /var/lib/postgresql/17/main && rm -rf pgcm* pg_replslot/pgcm_*'
  done
  floating_ip=$(. docker/lib/nodes.sh && network=$PGCM_CLUSTER floating_address)
}

# Starts Postgres with another resource agent. Reads the resource `pgsql` from stdin, as crmsh writes it, and adds what
# the manuals of both agents describe. The floating IP leaves the old primary only after Postgres has stopped there. So
# the standbys receive everything.
start_postgres() {
  {
    cat
    cat <<END
clone pgsql-clone pgsql meta promotable=true notify=true interleave=true
primitive floating-ip ocf:heartbeat:IPaddr2 params ip=$floating_ip op monitor interval=10s
colocation floating-ip-on-primary inf: floating-ip pgsql-clone:Promoted
order promote-first Mandatory: pgsql-clone:promote floating-ip:start symmetrical=false
order demote-first Optional: pgsql-clone:demote floating-ip:stop symmetrical=false
END
  } | on pg01 sh -c 'cat > /root/postgres.crm && crm --force configure load update /root/postgres.crm'
}

# What `pcs resource move --promoted` and `pcs resource clear` do, as PAF's manual says. `crm_resource --wait` would also
# wait for the old primary, which the stock agent does not start again by itself.
# shellcheck disable=SC2016 # pg01 expands this
pacemaker_move='
  promoted() { crm_resource --resource pgsql-clone --locate 2> /dev/null | sed -nE "s/.* on: ([^ ]+) Promoted.*/\1/p"; }
  old=$(promoted)
  crm_resource --move --resource pgsql-clone --promoted || exit
  for _ in $(seq 600); do
    new=$(promoted)
    [ -z "$new" ] || [ "$new" = "$old" ] || break
    sleep 0.1
  done
  crm_resource --clear --resource pgsql-clone
  [ -n "$new" ] && [ "$new" != "$old" ]'
