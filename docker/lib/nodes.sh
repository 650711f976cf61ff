# The network and the four containers of one cluster. Each has a label, and the script never touches anything without
# this label.
# shellcheck shell=bash
# shellcheck source=docker/lib/usr.sh
. "${BASH_SOURCE[0]%/*}/usr.sh"

# More options for the network.
network_options=()

# Creates the network with a free subnet. Containers keep their addresses after a restart only if the subnet was given
# explicitly, so Docker first selects one.
make_network() {
  local _
  for _ in 1 2 3 4 5; do
    docker network create --label "$label" "$network" > /dev/null || fail "Docker cannot create a network"
    subnet=$(network_subnet)
    docker network rm "$network" > /dev/null
    docker network create --label "$label" --subnet "$subnet" "${network_options[@]}" "$network" > /dev/null 2>&1 && return
  done
  fail "Docker cannot create a network with subnet $subnet"
}

network_subnet() { docker network inspect --format '{{(index .IPAM.Config 0).Subnet}}' "$network"; }

# A free address next to those of the nodes.
floating_address() {
  local first
  first=$(subnet=$(network_subnet) address pg01)
  echo "${first%.*}.$((${first##*.} + 20))"
}

# The address of a node: the address of the subnet plus 10 and its number. app01 counts as 4, and pg04 to
# pg09 count one more.
address() {
  local base=${subnet%/*} offset=14
  [ "$1" = app01 ] || offset=$((10 + 10#${1#pg}))
  [[ $1 != pg0[4-9] ]] || offset=$((offset + 1))
  echo "${base%.*}.$((${base##*.} + offset))"
}

# Prints running, exited, created, paused ... or missing.
container_state() {
  local state
  state=$(docker container inspect --format '{{.State.Status}}' "$(container "$1")" 2> /dev/null) || state=missing
  echo "$state"
}

# Prints the Debian release and the kind of the cluster. Prints nothing if it is missing, incomplete or unfinished.
finished_cluster() {
  local node
  for node in "${nodes[@]}"; do
    [ "$(container_state "$node")" != missing ] || return 0
  done
  docker cp "$(container pg01):/var/lib/playground/finished" - 2> /dev/null | tar -xO 2> /dev/null || true
}

# Fails if a container with one of our names does not belong to this cluster.
check_names_are_ours() {
  local node
  for node in "${nodes[@]}"; do
    [ "$(container_state "$node")" = missing ] && continue
    [ "$(docker container inspect --format '{{index .Config.Labels "pgcm.cluster"}}' "$(container "$node")")" = "$cluster" ] \
      || fail "a container named $(container "$node") exists but does not belong to this playground; remove it or set PGCM_CLUSTER=NAME"
  done
}

# Options for systemd as PID 1. --privileged is not needed.
systemd_options() {
  printf '%s\n' --cap-add NET_ADMIN --cap-add SYS_ADMIN --cap-add IPC_LOCK --cap-add SYS_NICE \
    --security-opt seccomp=unconfined --security-opt apparmor=unconfined \
    --tmpfs /run --tmpfs /run/lock --shm-size 512m --volume /sys/fs/cgroup:/sys/fs/cgroup:rw
  # With a private namespace systemd would look for its own group at the root of the host's tree.
  [ "$cgroup_version" = 1 ] || echo --cgroupns=host
}

# Arguments for systemd: newer versions use cgroup v1 only with these, and that of sid not at all.
systemd_arguments() {
  [ "$cgroup_version" != 1 ] || [ "$debian" = sid ] || printf '%s\n' systemd.unified_cgroup_hierarchy=0 SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1
}

# Prints OURS:ITS for each port of a node that this machine can use. Only the playground with the usual name has any.
published_ports() {
  [ "$cluster" = pgcm ] || return 0
  if [ "$1" = app01 ]; then echo 6432:6432; else echo "$((6432 + ${1#pg0})):6432 $((23790 + ${1#pg0})):2379"; fi
}

make_machine() {
  local node=$1 host port data options=() init=(/sbin/init) arguments=()
  mapfile -t options < <(systemd_options)
  mapfile -t arguments < <(systemd_arguments)
  for host in "${nodes[@]}"; do
    [ "$host" = "$node" ] || options+=(--add-host "$host:$(address "$host")")
  done
  if [ "$node" != app01 ]; then
    # Fencing kills containers through this socket. Patroni needs no fencing.
    [ "$kind" = patroni ] || options+=(--volume "${DOCKER_SOCKET:-/var/run/docker.sock}:/run/docker.sock")
    # On the host's file system, because the layered one of a container is slow, especially for writes.
    data=$(data_volume "$node") || return 1
    options+=(--volume /var --volume "$data/var/lib/postgresql")
  elif [ -n "${PGCM_APP_SYSCTL:-}" ]; then
    # A layout sets this. In a running container, /proc/sys is read-only.
    options+=(--sysctl "$PGCM_APP_SYSCTL")
  fi
  for port in $(published_ports "$node"); do options+=(--publish "127.0.0.1:$port"); done
  if is_slow_to_start_programs; then
    if usr_is_shared; then options+=(--volume "$usr_volume:/usr"); else options+=(--volume /usr); fi
    options+=(--volume /etc)
    init=(/usr/local/lib/playground/init-in-memory)
  fi
  [ "$debian $cgroup_version" != "sid 1" ] || init=(/usr/local/lib/playground/init-with-cgroup2 "${init[@]}")
  docker create --name "$(container "$node")" --hostname "$node" --label "$label" --stop-signal SIGRTMIN+3 --stop-timeout 60 \
    --network "$network" --ip "$(address "$node")" "${options[@]}" "$image" "${init[@]}" "${arguments[@]}" > /dev/null
}

make_node() { make_machine "$1" && install_node_files "$1"; }

# Prints the volume for a node's Postgres. With PGCM_DISK_MB it is a small disk of its own, which can be filled without
# filling the host's disk. Otherwise nothing is printed, and Docker creates an unnamed volume.
data_volume() {
  local volume disk
  [ -n "${PGCM_DISK_MB:-}" ] || return 0
  volume=$(container "$1")-data
  disk=$(attach_disk "$volume") || return 1
  docker volume create --label "$label" --opt type=ext4 --opt device="$disk" "$volume" > /dev/null
  echo "$volume:"
}

# Directory of the files that serve as small disks.
disk_directory=/var/tmp/pgcm-disks

# Creates a disk with an empty file system in a file, and prints its device.
attach_disk() {
  local file=$disk_directory/$1 mounted disk
  as_root mkdir -p "$disk_directory"
  as_root truncate --size "${PGCM_DISK_MB}M" "$file"
  as_root mkfs.ext4 -q -m 0 "$file"
  disk=$(as_root losetup --find --show "$file") || return 1
  # Docker copies the image's files into a volume only if the volume is empty.
  mounted=$(mktemp -d "$work_dir/disk.XXXXXX")
  as_root mount "$disk" "$mounted" && as_root rmdir "$mounted/lost+found"
  as_root umount "$mounted"
  echo "$disk"
}

# Detaches this cluster's disks and removes their files.
remove_disks() {
  local file device
  for file in "$disk_directory/$(container pg)"0[123]-data; do
    [ -e "$file" ] || continue
    for device in $(as_root losetup --noheadings --output NAME --associated "$file"); do
      as_root losetup --detach "$device"
    done
    as_root rm -f "$file"
  done
}

# Where programs start slowly, all nodes share one volume with /usr of the image. With PGCM_OWN_USR each gets a copy
# instead, so that they can have different packages.
share_usr() {
  if [ -n "${PGCM_OWN_USR:-}" ] || ! is_slow_to_start_programs; then return; fi
  make_usr "$image" "$usr_volume"
}

usr_is_shared() { docker volume inspect "$usr_volume" > /dev/null 2>&1; }

# Prints the nodes on which pgcm must be installed.
pgcm_hosts() {
  if usr_is_shared; then echo pg01; else printf '%s\n' "${nodes[@]}"; fi
}

# Docker mounts its own /etc/hosts. This one is as Debian's installer leaves it.
# shellcheck disable=SC2016 # the node expands this
reset_hosts() {
  in_node "$1" sh -ec 'umount /etc/hosts
    printf "127.0.0.1 localhost\n127.0.1.1 %s\n" "$(hostname)" > /etc/hosts'
}

start_node() { docker start "$(container "$1")" > /dev/null; }

make_nodes() {
  cgroup_version=$(docker info --format '{{.CgroupVersion}}' 2> /dev/null)
  # The newest version is that of the Debian release.
  postgres_version=$(docker run --rm --entrypoint ls "$image" -v /usr/lib/postgresql | tail -n "$((1 + ${wants_old:-0}))" | head -n 1)
  # The newest schema that Pacemaker knows. With an older one, a daemon keeps every schema in between in memory, and
  # goes through that memory each time it writes the CIB.
  cib_schema=$(docker run --rm --entrypoint ls "$image" /usr/share/pacemaker | sed -n 's/^\(pacemaker-[0-9.]*\)\.rng$/\1/p' \
    | sort -V | tail -n 1)
  make_network
  [ "$kind" = plain ] || make_secrets
  share_usr
  on_each make_node "${nodes[@]}" || fail "the containers could not be created; see above"
  on_each start_node "${nodes[@]}" || fail "the containers do not start; see above"
}

# Removes this cluster's containers, volumes and network, and nothing else.
remove_cluster() {
  local ids
  ids=$(docker ps --all --quiet --filter "label=$label")
  # shellcheck disable=SC2086 # one id per word
  [ -z "$ids" ] || docker rm --force --volumes $ids > /dev/null
  ids=$(docker volume ls --quiet --filter "label=$label")
  # shellcheck disable=SC2086
  [ -z "$ids" ] || docker volume rm $ids > /dev/null
  remove_disks
  ids=$(docker network ls --quiet --filter "label=$label")
  # shellcheck disable=SC2086
  [ -z "$ids" ] || docker network rm $ids > /dev/null
}
