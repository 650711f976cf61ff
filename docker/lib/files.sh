# The files that give each container its role. `docker cp` copies them in before the first boot, so that later a plain
# `docker start` is enough.
# shellcheck shell=bash

# fill SEED NODE: prints a seed from docker/seeds with its @PLACEHOLDERS@ replaced.
fill() {
  local seed=$1 node=$2 host host_map=
  for host in "${pg_nodes[@]}"; do host_map+="$host:$(container "$host");"; done
  sed -e "s|@NODE@|$node|g" -e "s|@ADDRESS@|$(address "$node")|g" \
    -e "s|@PG01@|$(address pg01)|g" -e "s|@PG02@|$(address pg02)|g" -e "s|@PG03@|$(address pg03)|g" \
    -e "s|@CLUSTER@|$cluster|g" -e "s|@SUBNET@|$subnet|g" -e "s|@VERSION@|$postgres_version|g" \
    -e "s|@CIB_SCHEMA@|$cib_schema|g" -e "s|@HOST_MAP@|$host_map|g" -e "s|@REP_MODE@|${wanted_mode:-sync}|g" \
    -e "s|@SHARED_BUFFERS@|${PGCM_SHARED_BUFFERS:-64MB}|g" "$root/docker/seeds/$seed"
}

# `make update` boots an older pgcm, which knows neither the settings hold-… nor the unit pgcm-hand-over@.
has_safeguards() { "$binary" hand-over --help > /dev/null 2>&1; }

# without_unknown: copies its input, without the lines that this pgcm would not understand.
without_unknown() { if has_safeguards; then cat; else sed '/^hold-/d; /pgcm-hand-over@/d'; fi; }

# Creates new secrets for each cluster.
make_secrets() {
  mkdir -p "$work_dir/secrets"
  head -c 256 /dev/urandom > "$work_dir/secrets/authkey"
  printf '*:*:*:replicator:%s\n' "$(head -c 16 /dev/urandom | od -An -tx1 | tr -d ' \n')" \
    > "$work_dir/secrets/replication.pgpass"
  make_certificates || fail "pgcm could not create the certificates; see above"
}

# Creates a CA and the certificates of all nodes with the commands that operators use. They run in the node image,
# because the binary was built for it. Here app01 may call agents too, because people and tests run `pgcm failover` on
# it. For your own application servers, create certificates with --server-only.
make_certificates() {
  docker run --rm -i --entrypoint sh "$image" -c '
    cat > /tmp/pgcm && chmod +x /tmp/pgcm || exit
    /tmp/pgcm create-ca --directory /tmp/tls >&2 || exit
    for node; do /tmp/pgcm create-certificate "$node" --directory /tmp/tls >&2 || exit; done
    tar -C /tmp/tls -c "$@"' sh "${nodes[@]}" < "$binary" 2> "$work_dir/tls.log" | tar -C "$work_dir/secrets" -x \
    || { cat "$work_dir/tls.log" >&2; return 1; }
}

# enable TREE UNIT...: does the same as `systemctl enable`.
enable() {
  local tree=$1 unit wants=$1/etc/systemd/system/multi-user.target.wants
  shift
  mkdir -p "$wants"
  for unit in "$@"; do ln -sf "/usr/lib/systemd/system/$unit.service" "$wants/$unit.service"; done
}

# enable_hand_over TREE MANAGER
enable_hand_over() {
  local wants=$1/etc/systemd/system/$2.service.wants
  has_safeguards || return 0
  mkdir -p "$wants"
  ln -sf /usr/lib/systemd/system/pgcm-hand-over@.service "$wants/pgcm-hand-over@$2.service"
}

# The password of user app (app) as PgBouncer and Postgres store it. With the same secret on both sides PgBouncer can
# log in with the keys from the client's own login. With a plain password it would have to compute a key for each
# connection, and clients wait for that after a failover.
# shellcheck disable=SC2016 # these dollar signs are part of the secret
app_secret='SCRAM-SHA-256$4096:QUH/Y5selLE8r/tbhhVwGg==$oipcbTMdf8JOmTJZq9fiotoe6f9cONDwYTpqiWKPncI=:efJCDK79O33htYkIBbE9aXgzEI1ZM59eRLFSd3aCcME='

# Every node: PgBouncer, pgcm's configuration, and the proxy.
write_common_files() {
  local node=$1 tree=$2
  mkdir -p "$tree"/etc/{pgbouncer,pgsql-cluster-manager}
  cp "$root/config/pgbouncer.ini.template" "$tree/etc/pgbouncer/"
  # Debian 12 has a PgBouncer before 1.24.
  [ "$debian" != bookworm ] || sed -i 's/^;tcp_user_timeout/tcp_user_timeout/' "$tree/etc/pgbouncer/pgbouncer.ini.template"
  # PgBouncer starts without databases, until the proxy has rendered the template.
  grep -v '{{' "$tree/etc/pgbouncer/pgbouncer.ini.template" > "$tree/etc/pgbouncer/pgbouncer.ini"
  echo "\"app\" \"$app_secret\"" > "$tree/etc/pgbouncer/userlist.txt"
  chmod 0640 "$tree"/etc/pgbouncer/{pgbouncer.ini,userlist.txt}
  {
    [ "$kind" != patroni ] || echo 'manager = "patroni"'
    fill config.toml "$node" | without_unknown
  } > "$tree/etc/pgsql-cluster-manager/config.toml"
  cp -r "$work_dir/secrets/$node" "$tree/etc/pgsql-cluster-manager/tls"
  enable "$tree" pgbouncer pgcm-proxy
}

# The three nodes with Postgres: Corosync, Pacemaker, etcd, Postgres, and supervise.
write_postgres_files() {
  local node=$1 tree=$2 config=$2/etc/postgresql/$postgres_version/main
  mkdir -p "$tree"/etc/{corosync,default} "$tree/var/lib/pacemaker/cib" "$config"
  install -m 0400 "$work_dir/secrets/authkey" "$tree/etc/corosync/authkey"
  install -m 0600 "$work_dir/secrets/replication.pgpass" "$tree/etc/pgsql-cluster-manager/"
  fill corosync.conf "$node" > "$tree/etc/corosync/corosync.conf"
  fill cib-first.xml "$node" > "$tree/var/lib/pacemaker/cib/cib.xml"
  fill etcd "$node" > "$tree/etc/default/etcd"
  fill postgresql.conf "$node" > "$config/postgresql.conf"
  fill pg_hba.conf "$node" > "$config/pg_hba.conf"
  : > "$config/pg_ident.conf"
  # Only Pacemaker may start Postgres, not Debian's tools.
  echo manual > "$config/start.conf"
  enable "$tree" corosync pacemaker etcd pgcm-supervise
  enable_hand_over "$tree" pacemaker
}

# Packs the files of a directory without the directories themselves, so that those in the image keep their owners and
# modes.
pack() {
  (cd "$1" && find . ! -type d -print0 | sort -z \
    | tar --create --no-recursion --owner=0 --group=0 --numeric-owner --mtime=@0 --null --files-from=-)
}

install_node_files() {
  local node=$1 tree=$work_dir/tree-$1
  if [ "$kind" = plain ]; then
    write_plain_files "$node" "$tree"
  else
    write_common_files "$node" "$tree"
    case "$kind-$node" in
      *-app01) ;;
      patroni-*) write_patroni_files "$node" "$tree" ;;
      *) write_postgres_files "$node" "$tree" ;;
    esac
  fi
  pack "$tree" | docker cp - "$(container "$node"):/"
}
