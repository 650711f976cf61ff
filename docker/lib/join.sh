# Adds pgcm to the running playground, with the commands that operators use.
# shellcheck shell=bash

ca=/etc/pgsql-cluster-manager/ca

has_joined() { in_node app01 systemctl --quiet is-enabled pgcm-proxy; }

# set_up NODE ARGUMENT…: runs pgcm there, and shows its output only if it fails.
set_up() {
  in_node "$1" pgcm "${@:2}" --yes > "$work_dir/join.log" 2>&1 && return
  without_log < "$work_dir/join.log" >&2
  fail "\`pgcm $2\` failed on $1; see above"
}

join_cluster() {
  local node
  say "pgcm init on pg01, and pgcm join on the others"
  set_up pg01 init
  for node in "${pg_nodes[@]:1}"; do in_node pg01 pgcm token node | set_up "$node" join; done
  in_node pg01 pgcm token app | set_up app01 join
}

# give_certificate NODE: a certificate from pg01's CA, with which the node may call agents. It is not renewed.
give_certificate() {
  in_node pg01 sh -ec "pgcm create-certificate $1 --directory $ca > /dev/null 2>&1; tar -C $ca/$1 -c .; rm -r $ca/$1" \
    | in_node "$1" sh -ec 'cd /etc/pgsql-cluster-manager/tls; tar -x; chown -R postgres: .'
}

# People and tests run `pgcm failover` on app01, which an application machine may not do. They also read from the standbys.
add_extras() {
  local node readers
  ! in_node app01 grep -q '^app_ro' /etc/pgbouncer/pgbouncer.ini.template || return 0
  give_certificate app01 || fail "app01 got no certificate"
  readers=$(grep '^app_ro' "$root/config/pgbouncer.ini.template")
  for node in "${nodes[@]}"; do in_node "$node" sed -i -e /^app_ro/d -e "/^app = /a $readers" /etc/pgbouncer/pgbouncer.ini.template; done
}
