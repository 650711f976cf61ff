# Three more machines, and a second cluster on them that `pgcm upgrade prepare` makes. etcd stays on the old ones.
# shellcheck shell=bash

old_nodes=(pg01 pg02 pg03)
new_nodes=(pg11 pg12 pg13)

# boot_machines COMMAND: runs it with the names of an old machine and of the new one that is to be like it.
boot_machines() (
  # shellcheck source=docker/lib/files.sh
  . docker/lib/files.sh
  # shellcheck source=docker/lib/join.sh
  . docker/lib/join.sh
  # shellcheck source=docker/lib/nodes.sh
  . docker/lib/nodes.sh
  # shellcheck source=docker/lib/package.sh
  . docker/lib/package.sh
  local network=$cluster label=pgcm.cluster=$cluster usr_volume=$cluster-usr image=pgcm-node:$debian binary=$PGCM_BINARY
  local subnet cgroup_version node old host
  subnet=$(network_subnet)
  cgroup_version=$(docker info --format '{{.CgroupVersion}}')
  collect_pgcm
  for node in "${new_nodes[@]}"; do
    make_machine "$node"
    usr_is_shared || install_pgcm "$node"
    start_node "$node"
    eventually in_node "$node" systemctl is-active --quiet basic.target
    old=pg0${node#pg1}
    printf 's/\\b%s\\b/%s/g\n' "$old" "$node" "$(address "$old")" "$(address "$node")" >> "$work_dir/renumber"
    "$1" "$old" "$node"
  done
  for node in "${nodes[@]}"; do
    for host in "${new_nodes[@]}"; do echo "$(address "$host") $host"; done | in_node "$node" sh -c 'cat >> /etc/hosts'
  done
)

copy_setup() {
  in_node "$1" tar -C /etc -c --ignore-failed-read --exclude={joined.json,ca} pgsql-cluster-manager pgbouncer patroni corosync \
    | in_node "$2" tar -C /etc -x
  give_certificate "$2"
}

# Prints a script for sed that turns names, addresses and paths of the old cluster into those of the new one.
renaming() {
  echo "/^ca-directory/d; /:2379/! { $(paste -sd ';' "$work_dir/renumber") }
    s,postgresql/$old_version/,postgresql/$new_version/,g; s/^ *(scope|cluster_name): .*/&-$new_version/"
}

use_machines() {
  pg_nodes=("${old_nodes[@]}" "${new_nodes[@]}")
  nodes=("${pg_nodes[@]}" app01)
  first=pg11
}

add_machines() {
  local node files=(/etc/pgsql-cluster-manager/config.toml /etc/corosync/corosync.conf)
  [ "$kind" != plain ] || fail "MACHINES=new does not work with the plain cluster"
  [ "$kind" != patroni ] || files[1]=/etc/patroni/config.yml
  say "booting ${new_nodes[*]}"
  use_machines
  boot_machines copy_setup
  for node in "${new_nodes[@]}"; do in_node "$node" sed -i -E "$(renaming)" "${files[@]}"; done
}

start_new_patroni() {
  local node
  as_postgres pg01 cat "/var/lib/postgresql/$old_version/main/patroni.dynamic.json" \
    | as_postgres pg11 sh -c "cat > /var/lib/postgresql/$new_version/main/patroni.dynamic.json"
  for node in "${new_nodes[@]}"; do
    in_node "$node" systemctl enable --quiet --now patroni
    LIMITS=2 eventually in_node pg11 curl --silent --fail http://localhost:8008/leader
  done
}

start_new_pacemaker() {
  local node scope bin=/usr/lib/postgresql/$new_version/bin data=/var/lib/postgresql/$new_version/main
  as_postgres pg11 "$bin/pg_ctl" start --silent -D "$data" -l /dev/null
  for node in pg12 pg13; do
    as_postgres "$node" "$bin/pg_basebackup" -D "$data" -c fast -C -S "pgcm_$node" \
      -d "host=pg11 user=replicator passfile=/etc/pgsql-cluster-manager/replication.pgpass"
    as_postgres "$node" touch "$data/standby.signal"
  done
  as_postgres pg11 "$bin/pg_ctl" stop --silent -D "$data"
  for node in "${new_nodes[@]}"; do in_node "$node" systemctl enable --quiet --now corosync pacemaker; done
  LIMITS=2 eventually in_node pg11 sh -c 'crm_mon -1 | grep "Online: \[ pg11 pg12 pg13 \]"'
  for scope in crm_config rsc_defaults acls alerts resources; do
    echo "<configuration>$(in_node pg01 cibadmin --query --scope "$scope")</configuration>" \
      | sed -E -e "$(renaming)" -e '/name="(config|cluster-name)"/d' \
      | in_node pg11 cibadmin --modify --allow-create --scope configuration --xml-pipe
  done
}

prepare_on_new_machines() {
  local node manager=pacemaker
  [ "$kind" != patroni ] || manager=patroni
  in_node pg11 sh -c 'pgcm upgrade check && pgcm upgrade prepare' 2> "$work_dir/log" || fail "$(tail "$work_dir/log")"
  "start_new_$manager"
  for node in "${new_nodes[@]}"; do
    in_node "$node" systemctl enable --quiet --now pgbouncer pgcm-proxy pgcm-supervise "pgcm-hand-over@$manager"
  done
  in_node pg11 pgcm upgrade prepare 2> "$work_dir/log" || fail "$(tail "$work_dir/log")"
}
