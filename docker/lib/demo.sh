# A planned failover under load, as its clients see it.
# shellcheck shell=bash

clients=8
load_s=20
failover_after_s=6

# run_load OPTION…: more options for pgbench.
# shellcheck disable=SC2120 # only the upgrade has some
run_load() {
  in_node app01 env PGPASSWORD=app sh -c "
    rm -rf /tmp/demo && mkdir /tmp/demo && cd /tmp/demo
    echo \"INSERT INTO playground_demo (client) VALUES (:client_id);\" > insert.sql
    echo \$\$ > pid
    exec \"\$(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1)\" -h 127.0.0.1 -p 6432 -U app -n -f insert.sql \
      -c $clients -j 2 -T $load_s $* --log --log-prefix=commits app" > "$work_dir/pgbench" 2>&1
}

# Prints commits per second, the longest wait and the count, from pgbench's transaction logs:
# client, number, latency in us, script, epoch s, us.
print_waits() {
  in_node app01 sh -c 'cat /tmp/demo/commits.*' | awk -v began="$1" -v ended="$2" '
    { second[$5]++; total++; if ($3 > worst) worst = $3
      if (!first || $5 < first) first = $5
      if ($5 > last) last = $5 }
    END {
      print "  second   commits"
      for (s = first; s <= last; s++) {
        printf "  %6d   %7d %s\n", s - first, second[s], (s >= began && s <= ended) ? "  <- failover" : ""
      }
      printf "\n  %d commits, longest wait %.0f ms\n", total, worst / 1000
    }'
}

demo() {
  local began ended move=0 load=0 rows pid
  [ -n "$(finished_cluster)" ] || up
  read -r debian kind <<< "$(finished_cluster)"
  is_healthy || fail "the cluster is not healthy: $(head -n 1 "$work_dir/health"); try: ${invocation}up"
  if [ -n "$wants_upgrade" ]; then demo_upgrade; return; fi
  in_node app01 env PGPASSWORD=app psql -X -q -h 127.0.0.1 -p 6432 -U app app \
    -c 'DROP TABLE IF EXISTS playground_demo' -c 'CREATE TABLE playground_demo (client int NOT NULL)' 2> /dev/null
  say "$clients clients commit single rows through app01:6432 for $load_s s"
  run_load &
  pid=$!
  sleep "$failover_after_s"
  say "pgcm failover"
  began=$(date +%s)
  if [ -t 1 ]; then
    docker exec --tty "$(container app01)" pgcm failover || move=$?
  else
    in_node app01 pgcm failover 2>&1 | without_log || move=$?
  fi
  ended=$(date +%s)
  wait "$pid" || load=$?
  echo
  print_waits "$began" "$ended"
  rows=$(in_node app01 env PGPASSWORD=app psql -X -A -t -h 127.0.0.1 -p 6432 -U app app -c 'SELECT count(*) FROM playground_demo')
  printf '  %s rows in the table\n  errors: %s\n' "$rows" \
    "$(grep -iE 'error|aborted' "$work_dir/pgbench" | sort | uniq -c | sort -rn | head -n 5 | sed 's/^ *//' || echo none)"
  [ "$move" -eq 0 ] || fail "the failover ended with exit code $move"
  [ "$load" -eq 0 ] || fail "pgbench ended with exit code $load: $(tail -n 1 "$work_dir/pgbench")"
}

# The clients stay connected from before the first command of the guide until after its last one.
demo_upgrade() {
  local pid load=0 psql=(in_node app01 env PGPASSWORD=app psql -XAtq -h 127.0.0.1 -p 6432 -U app app)
  plan_upgrade
  "${psql[@]}" -c 'DROP TABLE IF EXISTS playground_demo' -c "CREATE TABLE playground_demo (id bigserial PRIMARY KEY,
    client int NOT NULL, version text DEFAULT split_part(current_setting('server_version'), '.', 1))" 2> /dev/null
  say "$clients clients commit 200 rows a second through app01:6432, while Postgres $old_version becomes $new_version"
  load_s=3600 run_load --rate=200 &
  pid=$!
  follow_upgrade 1 2 3 4
  # shellcheck disable=SC2016 # the node expands this
  in_node app01 sh -c 'kill -ALRM "$(cat /tmp/demo/pid)"'
  wait "$pid" || load=$?
  echo
  in_node app01 sh -c 'cat /tmp/demo/commits.*' \
    | awk '$3 - $7 > worst { worst = $3 - $7 } END { printf "  %d commits, longest wait %.0f ms\n", NR, worst / 1000 }'
  "${psql[@]}" -c "SELECT format('  %s rows from Postgres %s', count(*), version) FROM playground_demo GROUP BY version ORDER BY 1 DESC"
  [ "$load" -eq 0 ] || fail "pgbench ended with exit code $load: $(tail -n 1 "$work_dir/pgbench")"
  echo "  errors: none"
  say "Postgres $new_version has port 5433. This script knows only the first cluster, so end with: ${invocation}down"
}
