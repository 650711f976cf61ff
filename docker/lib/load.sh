# Clients for the scripts: pgbench, which ends at its first error. Each of its commits must add one row to a table.
# shellcheck shell=bash

# The machine on which it runs. Each load has a directory /root/load/NAME there, with the log of each commit.
load_node=app01
declare -A load_counts load_rows

# Debian's wrapper would choose the version of the oldest server.
# shellcheck disable=SC2016 # the node expands this
newest_pgbench='"$(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1)"'

# Prints pgbench's option for prepared statements, except on Debian 12: its PgBouncer has none in transaction pools.
# shellcheck disable=SC2154 # each script sets $debian
best_protocol() { if [ "$debian" = bookworm ]; then echo --protocol=extended; else echo --protocol=prepared; fi; }

# start_load NAME URL TABLE SCRIPT OPTION…: repeats the SCRIPT until `end_load`. Without one it runs pgbench's own
# transaction, on new tables: then TABLE is pgbench_history. Clients that only read have an empty TABLE.
start_load() {
  local name=$1 url=$2 table=$3 script=$4 directory=/root/load/$1
  in_node "$load_node" sh -c "rm -rf $directory; mkdir -p $directory; cat > $directory/script" <<< "$script"
  [ -n "$script" ] || in_node "$load_node" sh -c "$newest_pgbench --initialize --quiet '$url'" < /dev/null 2> /dev/null \
    || fail "clients cannot work at $url"
  load_counts[$name]="psql -XAtc 'SELECT count(*) FROM $table' '$url'"
  [ -n "$table" ] || load_counts[$name]=
  load_rows[$name]=$(in_node "$load_node" sh -c "${load_counts[$name]}" < /dev/null)
  docker exec --detach --workdir "$directory" "$(container "$load_node")" sh -c "
    $newest_pgbench --no-vacuum --time=3600 --log --log-prefix=commits ${script:+--file=script} ${*:5} '$url' > out 2>&1 &
    echo \$! > pid; wait \$!; echo status \$? >> out"
}

# end_load NAME: lets its open transactions end, and sets $commits. Fails if a client saw an error, or a commit is lost.
end_load() {
  local report stored
  # After SIGALRM pgbench takes its time for over, and prints its report.
  report=$(in_node "$load_node" timeout $((60 * ${PGCM_SLOW:-1})) sh -c "cd /root/load/$1; kill -ALRM \$(cat pid)
    until grep -q ^status out; do sleep 0.1; done; cat out" < /dev/null) || fail "the clients of $1 do not end"
  [ "$(grep -cE '^(status 0$|number of failed transactions: 0 )' <<< "$report")" = 2 ] || fail "clients saw errors: $report"
  commits=$(sed -n 's/^number of transactions actually processed: //p' <<< "$report")
  if [[ -z ${load_counts[$1]} && $commits -gt 0 ]]; then say "$commits reads, and no error"; return; fi
  stored=$(($(in_node "$load_node" sh -c "${load_counts[$1]}" < /dev/null) - ${load_rows[$1]}))
  [[ $commits -gt 0 && $commits = "$stored" ]] || fail "$commits commits were acknowledged, and $stored are stored"
  say "$commits commits, no error, and none is lost"
}

# Prints for each commit of all loads the second in which it ended, and for how many microseconds its client waited.
# With --rate, pgbench counts from when the commit was due, and logs how late it began.
commit_log() { in_node "$load_node" sh -c 'cat /root/load/*/commits.*' < /dev/null | awk '{ print $5, $3 - $7 }'; }

# longest_wait_between FROM UNTIL: of the commits that ended in these seconds.
longest_wait_between() {
  commit_log | awk -v from="$1" -v until="$2" '
    $1 >= from && $1 < until && $2 > worst { worst = $2 } END { printf "longest wait %.0f ms", worst / 1000 }'
}

longest_wait() { longest_wait_between 0 $((EPOCHSECONDS + 1)); }
