# The rows of `docker/production`. Each function row_NAME prepares the cluster, and changes the load if it needs another:
# CLIENTS commit every PACE_MS, spread over DATABASES, next to a pgbench with the options PGBENCH. The function
# $before_run runs before each failover.
# shellcheck shell=bash disable=SC2034,SC2016

rows=(playground lan rtt_2 rtt_20 tenants cache busy)
booted=
is_delayed=

# boot KIND [SHARED_BUFFERS]: boots a cluster, unless that one runs. All kinds but `playground` resemble production.
boot() {
  [ "$booted" != "$*" ] || return 0
  if [ -n "$booted" ] || [ -z "${KEEP:-}" ]; then ./start-cluster.sh down > /dev/null; fi
  booted=$*
  if [ "$1" = playground ]; then ./start-cluster.sh up > /dev/null; return; fi
  PGCM_PRODUCTION=1 PGCM_SHARED_BUFFERS=$2 ./start-cluster.sh up > /dev/null
  on_each require_tls "${pg_nodes[@]}"
}

# PgBouncer and the standbys prefer TLS, so they use it for each new connection.
require_tls() {
  as_postgres "$1" sh -ec 'cd ~; umask 077; [ ! -e server.key ] || exit 0
    openssl req -x509 -newkey rsa:2048 -nodes -subj "/CN=$(hostname)" -keyout server.key -out server.crt 2> /dev/null
    psql -Xq -v key="$PWD/server.key" -v certificate="$PWD/server.crt"' > /dev/null <<'SQL'
ALTER SYSTEM SET ssl_key_file = :'key';
ALTER SYSTEM SET ssl_cert_file = :'certificate';
ALTER SYSTEM SET ssl = on;
SELECT pg_reload_conf();
SQL
}

primary() { in_node app01 sh -c 'pgcm status --output json | jq -er .cluster.primary.name' < /dev/null; }
on_primary() { as_postgres "$(primary)" psql -Xq -v ON_ERROR_STOP=1 "$@" > /dev/null; }

# Delays each packet that a machine gets from another one by half of $round_trip_ms. The clients are outside. At the
# sender, Linux would count the delayed packets as unsent, and throttle their connection.
begin_delay() {
  local own
  own=$(in_node "$1" hostname --ip-address < /dev/null)
  in_node "$1" sh -ec "cat > /root/delay.py
    systemd-run --quiet --collect --unit delay --nice -15 python3 /root/delay.py 7 $((round_trip_ms / 2))
    iptables -N DELAY
    iptables -A DELAY -m iprange --src-range ${own%.*}.11-${own%.*}.14 -j NFQUEUE --queue-num 7 --queue-bypass
    iptables -I INPUT ! -i lo -j DELAY" < "$root/tests/bench/production/delay.py"
}

end_delay() {
  in_node "$1" sh -c 'iptables -D INPUT ! -i lo -j DELAY; iptables -F DELAY; iptables -X DELAY; systemctl stop delay' < /dev/null
}

delay() {
  round_trip_ms=$1 is_delayed=1
  on_each begin_delay "${nodes[@]}"
}

# pgbench_tables SCALE: 15 MB for each unit.
pgbench_tables() {
  [ "$(as_postgres "$(primary)" psql -XAtc 'SELECT count(*) FROM pgbench_branches' app 2> /dev/null < /dev/null)" != "$1" ] || return 0
  as_postgres "$(primary)" sh -c "PGOPTIONS='-c role=app' $newest_pgbench --initialize --init-steps dtGvp --scale $1 app" < /dev/null 2> /dev/null
}

row_playground() { boot playground; is_delayed=; }
row_lan() { boot production 256MB; is_delayed=; }
row_rtt_2() { row_lan; delay 2; }
row_rtt_20() { row_lan; delay 20; }

row_tenants() {
  row_lan
  CLIENTS=800 PACE_MS=4000 DATABASES=$(seq --format 'tenant%g' --separator ' ' 120)
  on_primary <<'SQL'
SELECT format('CREATE DATABASE %s OWNER app STRATEGY file_copy', name) FROM (SELECT 'tenant' || generate_series(1, 120) AS name) AS wanted
 WHERE name NOT IN (SELECT datname FROM pg_database) \gexec
SQL
  in_node app01 sh -ec 'cd /etc/pgbouncer; ! grep -q ^tenant pgbouncer.ini.template || exit 0
    printf "[Service]\nLimitNOFILE=4096\n" | systemctl edit --quiet --stdin pgbouncer; systemctl restart pgbouncer
    sed -i "/^\[databases\]/a {% for n in range(1, 121) %}\ntenant{{ n }} = host={{ host }} port=5432 pool_size=4\n{% endfor %}" pgbouncer.ini.template'
  eventually in_node app01 env PGPASSWORD=app psql -h 127.0.0.1 -p 6432 -U app -c '' tenant120
}

# The table is twice as large as shared_buffers, and nine of ten reads go to a fifth of it.
row_cache() {
  row_lan
  pgbench_tables 35
  on_primary app <<< 'CREATE EXTENSION IF NOT EXISTS pg_buffercache; CREATE EXTENSION IF NOT EXISTS pg_prewarm'
  in_node app01 tee /root/skewed.sql > /dev/null <<'SQL'
\set aid random_exponential(1, 3500000, 11.5)
SELECT abalance FROM pgbench_accounts WHERE aid = :aid
SQL
  PGBENCH='--file /root/skewed.sql --client 4 --rate 2000' PACE_MS=100 before_run=warm_only_primary
}

# As after hours of that load: the primary has the most used rows in its buffers, and the standbys have none of them.
warm_only_primary() {
  on_each evict_accounts "${pg_nodes[@]}"
  on_primary app <<< 'SET enable_seqscan = off; SELECT sum(abalance) FROM pgbench_accounts WHERE aid < 1300000'
}

evict_accounts() {
  as_postgres "$1" psql -Xq -v ON_ERROR_STOP=1 app > /dev/null <<'SQL'
SELECT count(pg_buffercache_evict(bufferid)) FROM pg_buffercache
 WHERE relfilenode IN (SELECT relfilenode FROM pg_class WHERE relname LIKE 'pgbench_accounts%')
SQL
}

row_busy() {
  boot production 2GB
  is_delayed=
  pgbench_tables 60
  PGBENCH='--client 16'
}
