# shellcheck shell=bash

# Prints the latest log lines of a node: pgcm, Pacemaker, Corosync, Patroni, etcd, PgBouncer, Postgres.
node_logs() {
  local node=$1 lines=${PGCM_LOG_LINES:-40}
  printf '\n==== %s (%s)\n' "$(container "$node")" "$(container_state "$node")"
  if [ "$(container_state "$node")" != running ]; then
    echo "not running: docker start $(container "$node")"
    return
  fi
  in_node "$node" sh -c "
    for unit in pgcm-supervise pgcm-proxy pacemaker corosync patroni etcd consul pgbouncer; do
      systemctl cat \$unit > /dev/null 2>&1 && [ -e /etc/systemd/system/multi-user.target.wants/\$unit.service ] || continue
      printf '\n---- %s\n' \$unit
      journalctl --quiet --no-pager --output=short-iso --lines=$lines --unit=\$unit
    done
    printf '\n---- hand-overs, and the units of an upgrade\n'
    journalctl --quiet --no-pager --output=short-iso --lines=$lines --unit='pgcm-*@*' --unit='patroni@*' 2> /dev/null || true
    for file in /var/log/pacemaker/pacemaker.log /var/log/postgresql/*.log; do
      [ -s \$file ] || continue
      printf '\n---- %s\n' \$file
      tail -n $lines \$file
    done" || true
}
