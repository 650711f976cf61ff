#!/bin/bash
# Boots the playground: a real pgcm cluster in four containers on this machine. See usage below. The parts are in
# docker/: lib/ (functions of this script), image/ (the node image), seeds/ (configuration files of the nodes).
set -euo pipefail

usage() {
  cat <<'TEXT'
Usage: ./start-cluster.sh [up|demo|down|logs|image] [--debian trixie|bookworm|forky|sid] [--mode sync|quorum|async]
                          [--manager pacemaker|patroni] [--plain] [--monitoring] [--upgrade] [--old-postgres]
                          [--store etcd|consul] [--kubernetes] [--without-pgcm]

  up      build pgcm and the node image, boot pg01, pg02, pg03 and app01, add pgcm with `init`
          and `join`, and wait until everything is healthy (the default). Can be repeated; installs a
          changed pgcm.
  demo    move the primary while 8 clients commit through app01; print how long they waited.
          Does `up` first if there is no cluster
  down    remove the containers, the network and the data
  logs    print the latest log lines of every node
  image   only build the node image; with --kubernetes, the two images of deploy/container

  --debian  13, trixie (the default): Postgres 17, Pacemaker 3.0
            12, bookworm: Postgres 15, Pacemaker 2.1
            forky, the next release: Postgres 18, for tests
            sid, with Postgres 19: the newest version of everything, for tests
  --mode    the resource agent's rep_mode (default sync); a running cluster is switched
  --manager what runs Postgres: pacemaker (the default) or patroni, whose synchronous_mode is
            then set by --mode; a running cluster keeps what it has
  --store   consul: Patroni and pgcm use Consul, and no etcd runs; needs micromamba
  --kubernetes  a Kubernetes in one container instead, with the Helm chart; needs micromamba.
            demo deletes the primary's pod. Of the other options only --mode and --without-pgcm apply
  --plain   Debian's packages with Debian's configuration, changed only by the commands of
            docs/guides/set-up-pacemaker.md. The other cluster is tuned for a machine that
            all nodes share
  --monitoring  also start Prometheus, and Grafana if Docker has its image or can pull it;
            with the alerts and the dashboard of monitoring/
  --upgrade demo moves the clients to the next major version instead, as docs/guides/upgrade.md
            says. A new cluster begins with --old-postgres; a running one with 17 installs 18
  --old-postgres  a new cluster gets the Postgres of the Debian release before; not with --plain
  --without-pgcm  stop before `pgcm init`, so that you can run it yourself; not with --plain

Environment:
  PGCM_CLUSTER    name of the cluster (default pgcm). Other clusters can run at the same time: containers
                  NAME-pg01 ..., network NAME, no published port
  PGCM_BINARY     install this pgcm instead of building one. Only the build for Kubernetes is optimized
  PGCM_MODE       same as --mode, which takes precedence
  PGCM_MANAGER    same as --manager, which takes precedence
  PGCM_STORE      same as --store, which takes precedence
  PGCM_PLAIN      1: same as --plain
  PGCM_NODES      number of nodes with Postgres (default 3), only for Pacemaker without --plain; give it to each command
  PGCM_DISK_MB    size of a separate disk for each node's Postgres (needs root, for loop devices)
  PGCM_FAILSAFE   0: a new cluster with Patroni has no failsafe_mode, as is Patroni's default
  PGCM_HARDENED   1: a new cluster with Patroni gets a stand-in for a watchdog, failsafe_mode, and a ttl of 20 s,
                  and copies a node's data again if pg_rewind fails
  PGCM_PRODUCTION 1: a new cluster has WAL segments of 16 MB instead of 4, 500 connections, and admits the user app
                  to all databases
  PGCM_LOG_LINES  number of lines that `logs` prints from each log (default 40)
TEXT
}

root=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=docker/lib/common.sh
. "$root/docker/lib/common.sh"
# shellcheck source=docker/lib/host.sh
. "$root/docker/lib/host.sh"
# shellcheck source=docker/lib/image.sh
. "$root/docker/lib/image.sh"
# shellcheck source=docker/lib/files.sh
. "$root/docker/lib/files.sh"
# shellcheck source=docker/lib/package.sh
. "$root/docker/lib/package.sh"
# shellcheck source=docker/lib/nodes.sh
. "$root/docker/lib/nodes.sh"
# shellcheck source=docker/lib/bootstrap.sh
. "$root/docker/lib/bootstrap.sh"
# shellcheck source=docker/lib/join.sh
. "$root/docker/lib/join.sh"
# shellcheck source=docker/lib/manual.sh
. "$root/docker/lib/manual.sh"
# shellcheck source=docker/lib/plain.sh
. "$root/docker/lib/plain.sh"
# shellcheck source=docker/lib/patroni.sh
. "$root/docker/lib/patroni.sh"
# shellcheck source=docker/lib/consul.sh
. "$root/docker/lib/consul.sh"
# shellcheck source=docker/lib/kubernetes.sh
. "$root/docker/lib/kubernetes.sh"
# shellcheck source=docker/lib/health.sh
. "$root/docker/lib/health.sh"
# shellcheck source=docker/lib/logs.sh
. "$root/docker/lib/logs.sh"
# shellcheck source=docker/lib/load.sh
. "$root/docker/lib/load.sh"
# shellcheck source=docker/lib/demo.sh
. "$root/docker/lib/demo.sh"
# shellcheck source=docker/lib/upgrade.sh
. "$root/docker/lib/upgrade.sh"
# shellcheck source=docker/lib/monitoring.sh
. "$root/docker/lib/monitoring.sh"

cluster=${PGCM_CLUSTER:-pgcm}
network=$cluster
label=pgcm.cluster=$cluster
usr_volume=$cluster-usr
[[ ${PGCM_NODES:-3} = [3-9] ]] || fail "PGCM_NODES takes 3 to 9, not '$PGCM_NODES'"
mapfile -t pg_nodes < <(seq --format pg%02g "${PGCM_NODES:-3}")
nodes=("${pg_nodes[@]}" app01)
invocation="./start-cluster.sh "
[ "$cluster" = pgcm ] || invocation="PGCM_CLUSTER=$cluster ./start-cluster.sh "

# Whether that playground is asked for, or runs and no other is asked for.
is_in_kubernetes() { [ -n "$wants_kubernetes" ] || { [ -z "$wanted_kind$wanted_manager$wanted_store" ] && has_kubernetes; }; }

up() {
  local existing existing_debian existing_kind
  need_docker
  check_names_are_ours
  if is_in_kubernetes; then up_in_kubernetes; return; fi
  existing=$(finished_cluster)
  read -r existing_debian existing_kind <<< "$existing" || true
  debian=${wanted_debian:-${existing_debian:-trixie}}
  # All other kinds have Pacemaker.
  [ "$wanted_manager $existing_kind" != "pacemaker patroni" ] || existing_kind=playground
  kind=${wanted_kind:-${existing_kind:-playground}}
  [ "$kind" != patroni ] || check_patroni_mode
  [[ ${#pg_nodes[@]} = 3 || $kind = playground ]] || fail "PGCM_NODES is only for Pacemaker without --plain"
  # pgcm's own crate comes last, and takes long on one processor. With more jobs than processors, the other crates get
  # ahead of the image, whose build then uses the processors that pgcm's crate leaves idle.
  CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-$(($(nproc) + 4))} start_build playground --no-default-features
  store=${wanted_store:-$(existing_store)}
  [ "$kind" = patroni ] || store=etcd
  if [ "$existing $(existing_store)" = "$debian $kind $store" ]; then
    revive
    switch_mode || fail "the replication mode could not be switched; see above"
  else
    create "$existing"
  fi
  wait_until 90 "a primary, and two standbys in their roles" is_healthy manager_problem
  if [ -n "$without_pgcm" ]; then say "the cluster is up; add pgcm with: docker exec -it $(container pg01) pgcm init"; return; fi
  has_joined || join_cluster
  add_extras
  wait_until 90 "pgcm, and four PgBouncers that commit" is_healthy
  say "the cluster is up"
  [ -z "$wanted_monitoring" ] || start_monitoring
  print_tour
  [ -z "$wanted_monitoring" ] || print_monitoring
}

# The containers exist: starts those that do not run, and updates pgcm.
revive() {
  local node
  finish_build
  collect_pgcm
  for node in "${nodes[@]}"; do
    [ "$(container_state "$node")" = running ] && continue
    say "starting $node"
    start_node "$node" || fail "$node does not start; see above"
  done
  for node in "${nodes[@]}"; do wait_until 60 "systemd on $node" booted "$node"; done
  update_pgcm || fail "pgcm could not be installed; see above"
}

need_pgcm() { finish_build; check_binary_runs; collect_pgcm; }

add_pgcm() { need_pgcm; update_pgcm || fail "pgcm could not be installed; see above"; }

# There is no usable cluster: builds everything.
create() {
  # An error of the compiler must not cost the cluster that exists.
  if [ -n "$1" ]; then finish_build; say "replacing the cluster on Debian $1"; fi
  remove_cluster
  check_ports_are_free
  # Tests bring their own pgcm.
  if [ -n "${PGCM_BINARY:-}$wants_old" ]; then need_image; else need_image least; fi
  [ "$store" = etcd ] || need_programs
  # The machines boot while the compiler works.
  case "$kind" in
    plain) need_pgcm; make_nodes; bootstrap_plain ;;
    patroni) make_nodes; bootstrap_patroni; add_pgcm ;;
    *) make_nodes; bootstrap; add_pgcm; start_resource ;;
  esac
  echo "$debian $kind" | in_node pg01 sh -c 'mkdir -p /var/lib/playground && cat > /var/lib/playground/finished'
  say "waiting for the primary, its standbys and the PgBouncers"
}

down() {
  need_docker
  remove_cluster
  say "the playground '$cluster' was removed; its images are kept"
}

image() {
  need_docker
  debian=${wanted_debian:-trixie}
  kind=${wanted_kind:-playground}
  if [ -z "$wants_kubernetes" ]; then need_image; return; fi
  start_build release
  need_container_images
}

logs() {
  local node
  need_docker
  if has_kubernetes; then kubernetes_logs; return; fi
  for node in "${nodes[@]}"; do node_logs "$node"; done
}

main() {
  local command=up
  wanted_debian=
  wanted_mode=${PGCM_MODE:-}
  wanted_kind=${PGCM_PLAIN:+plain}
  wanted_manager=${PGCM_MANAGER:-}
  wanted_store=${PGCM_STORE:-}
  wants_kubernetes=
  wanted_monitoring=
  wants_upgrade=
  wants_old=
  without_pgcm=
  while [ $# -gt 0 ]; do
    case "$1" in
      up|demo|down|logs|image) command=$1 ;;
      --debian) [ $# -gt 1 ] || fail "--debian needs trixie, bookworm, forky or sid"; wanted_debian=$2; shift ;;
      --debian=*) wanted_debian=${1#*=} ;;
      --mode) [ $# -gt 1 ] || fail "--mode needs sync, quorum or async"; wanted_mode=$2; shift ;;
      --mode=*) wanted_mode=${1#*=} ;;
      --manager) [ $# -gt 1 ] || fail "--manager needs pacemaker or patroni"; wanted_manager=$2; shift ;;
      --manager=*) wanted_manager=${1#*=} ;;
      --store) [ $# -gt 1 ] || fail "--store needs etcd or consul"; wanted_store=$2; shift ;;
      --store=*) wanted_store=${1#*=} ;;
      --kubernetes) wants_kubernetes=1 ;;
      --plain) wanted_kind=plain ;;
      --monitoring) wanted_monitoring=1 ;;
      --upgrade) wants_upgrade=1 wants_old=1 ;;
      --old-postgres) wants_old=1 ;;
      --without-pgcm) without_pgcm=1 ;;
      -h|--help) usage; exit 0 ;;
      *) usage >&2; exit 2 ;;
    esac
    shift
  done
  case "$wanted_debian" in
    13) wanted_debian=trixie ;;
    12) wanted_debian=bookworm ;;
    ''|trixie|bookworm|forky|sid) ;;
    *) fail "--debian takes trixie, bookworm, forky or sid, not '$wanted_debian'" ;;
  esac
  case "$wanted_mode" in
    ''|sync|quorum|async) ;;
    *) fail "--mode takes sync, quorum or async, not '$wanted_mode'" ;;
  esac
  [[ -z $wants_kubernetes || -z ${wanted_debian#trixie}${wanted_manager#patroni}$wanted_kind$wanted_store$wanted_monitoring$wants_old ]] \
    || fail "--kubernetes can be used only with --mode and --without-pgcm"
  case "$wanted_store" in
    ''|etcd) ;;
    consul) [ "${wanted_manager:=patroni}" = patroni ] || fail "the playground has Consul only with --manager patroni" ;;
    *) fail "--store takes etcd or consul, not '$wanted_store'" ;;
  esac
  case "$wanted_manager" in
    ''|pacemaker) ;;
    patroni)
      [ -z "$wanted_kind" ] || fail "--plain sets up Pacemaker, so it cannot be used with --manager patroni"
      wanted_kind=patroni ;;
    *) fail "--manager takes pacemaker or patroni, not '$wanted_manager'" ;;
  esac
  [ "$wanted_kind $without_pgcm" != "plain 1" ] || fail "--plain follows the whole guide, so it cannot be used with --without-pgcm"
  [[ "$cluster" =~ ^[a-z0-9][a-z0-9-]*$ ]] || fail "PGCM_CLUSTER='$cluster' must consist of a-z, 0-9 and -"
  work_dir=$(mktemp -d /var/tmp/pgcm-playground.XXXXXX)
  trap 'stop_build; rm -rf --one-file-system "$work_dir"' EXIT
  "$command"
}

main "$@"
