# The plain cluster (--plain): Debian's packages with Debian's configuration. Only the commands of
# docs/guides/set-up-pacemaker.md change it, see manual.sh. The rest is here, and nothing else:
#
# - What containers need: keys for ssh, a fence agent for containers in place of the one for IPMI, and Corosync in the
#   container's cgroup (docker/image/plain). app01 has the same image, but no service of a Postgres node may start
#   there.
# - What Debian's installer and packages do on a real machine: /etc/hosts, and Postgres' cluster `main`.
# - What the administrator has already: an application's user and database, and the package of pgcm.
# - What tests need: the playground's namespace, and `add_extras` of join.sh.
# shellcheck shell=bash

write_plain_files() {
  local node=$1 tree=$2 unit
  mkdir -p "$tree"/etc/systemd/system
  container '' > "$tree/etc/container-prefix"
  if [ "$node" = app01 ]; then
    for unit in corosync pacemaker etcd postgresql; do ln -s /dev/null "$tree/etc/systemd/system/$unit.service"; done
  elif [ "$node" = pg01 ]; then
    write_package "$tree/root"
    echo "$first_config" > "$tree/root/package/etc/pgsql-cluster-manager/config.toml"
  fi
}

create_main_cluster() { in_node "$1" pg_createcluster --start "$postgres_version" main > /dev/null; }

bootstrap_plain() {
  local node
  for node in "${nodes[@]}"; do wait_until 60 "systemd on $node" booted "$node"; done
  on_each reset_hosts "${nodes[@]}" || fail "/etc/hosts could not be written; see above"
  on_each create_main_cluster "${pg_nodes[@]}" || fail "Postgres could not be created; see above"
  create_application app || fail "the application's database could not be created; see above"
  build_package pg01 || fail "the package could not be built; see above"
  follow_manual
  add_extras
  switch_mode || fail "the replication mode could not be switched; see above"
}
