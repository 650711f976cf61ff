# A planned failover under load, as its clients see it.
# shellcheck shell=bash

clients=8
load_s=12
failover_after_s=3
demo_url=postgresql://app:app@127.0.0.1:6432/app

demo_sql() { in_node "$load_node" psql -XAtq "$demo_url" "$@"; }

# start_demo COLUMNS OPTION…: starts the clients on a new table, which has these columns too.
start_demo() {
  demo_sql -c 'DROP TABLE IF EXISTS playground_demo' -c "CREATE TABLE playground_demo (client int NOT NULL$1)" 2> /dev/null
  start_load demo "$demo_url" playground_demo 'INSERT INTO playground_demo (client) VALUES (:client_id);' \
    --client=$clients --jobs=2 "${@:2}"
}

# print_seconds BEGAN ENDED: prints the commits of each second, and marks those of the failover.
print_seconds() {
  commit_log | awk -v began="$1" -v ended="$2" '
    { second[$1]++; if (!first || $1 < first) first = $1; if ($1 > last) last = $1 }
    END {
      print "\n  second   commits"
      for (s = first; s <= last; s++) {
        printf "  %6d   %7d %s\n", s - first, second[s], (s >= began && s <= ended) ? "  <- failover" : ""
      }
    }'
}

print_total() { printf '\n  %d commits, %s\n' "$(commit_log | wc -l)" "$(longest_wait)"; }

move_by_failover() {
  say "pgcm failover"
  if [ -t 1 ]; then
    docker exec --tty "$(container app01)" pgcm failover
  else
    in_node app01 pgcm failover 2>&1 | without_log
  fi
}

move_by_deletion() {
  say "kubectl delete pod of the primary"
  kubectl delete pod --selector cluster-name=demo-postgres,role=primary
}

demo() {
  local began ended move=0 stops_at check='' mover=move_by_failover through=app01:6432
  if is_in_kubernetes; then
    [ -z "$wants_upgrade" ] || fail "pgcm makes no major upgrade in Kubernetes"
    has_kubernetes || up
    load_node=kubernetes check=demo_problems mover=move_by_deletion through="the Service demo-writers"
    demo_url=$(release_url demo writers)
  else
    [[ -n $(finished_cluster) && $(existing_store) = "${wanted_store:-$(existing_store)}" ]] || up
    read -r debian kind <<< "$(finished_cluster)"
  fi
  is_healthy "$check" || fail "the cluster is not healthy: $(head -n 1 "$work_dir/health"); try: ${invocation}up"
  if [ -n "$wants_upgrade" ]; then demo_upgrade; return; fi
  say "$clients clients commit single rows through $through for $load_s s"
  start_demo ''
  stops_at=$((SECONDS + load_s))
  sleep "$failover_after_s"
  began=$(date +%s)
  "$mover" || move=$?
  ended=$(date +%s)
  sleep $((stops_at > SECONDS ? stops_at - SECONDS : 0))
  end_load demo > /dev/null
  print_seconds "$began" "$ended"
  print_total
  printf '  %s rows in the table\n  errors: none\n' "$commits"
  [ "$move" -eq 0 ] || fail "the failover ended with exit code $move"
}

# The clients stay connected from before the first command of the guide until after its last one.
demo_upgrade() {
  plan_upgrade
  say "$clients clients commit 200 rows a second through app01:6432, while Postgres $old_version becomes $new_version"
  start_demo ", id bigserial PRIMARY KEY, version text DEFAULT split_part(current_setting('server_version'), '.', 1)" --rate=200
  follow_upgrade 1 2 3 4
  end_load demo > /dev/null
  print_total
  demo_sql -c "SELECT format('  %s rows from Postgres %s', count(*), version) FROM playground_demo GROUP BY version ORDER BY 1 DESC"
  echo "  errors: none"
  say "Postgres $new_version has the port and the units of Postgres $old_version"
}
