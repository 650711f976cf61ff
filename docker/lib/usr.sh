# With fuse-overlayfs each process start goes through a file system in user space, which takes half of the CPU time. So
# containers get /usr from a volume there.
# shellcheck shell=bash

is_slow_to_start_programs() { [ "$(docker info --format '{{.Driver}}' 2> /dev/null)" = fuse-overlayfs ]; }

# The name of the volume in which tests keep /usr of this image. Nothing writes to it.
cached_usr() { docker image inspect --format 'pgcm-usr-{{slice .Id 7 19}}' "$1"; }

mountpoint_of() { docker volume inspect --format '{{.Mountpoint}}' "$1" 2> /dev/null; }

# has_cached_usr IMAGE: the copy of docker-init comes last, so a volume that was filled only in part lacks it.
has_cached_usr() {
  mountpoint_of "$(cached_usr "$1")" > /dev/null \
    && docker run --rm --network none --volume "$(cached_usr "$1"):/mnt:ro" --entrypoint test "$1" -s /mnt/sbin/docker-init
}

# fill_usr IMAGE VOLUME: Docker copies the image's files into an empty volume.
fill_usr() { docker run --rm --network none --volume "$2:/usr" --entrypoint true "$1"; }

# cache_usr IMAGE: creates that volume, and removes the unused ones of older images.
cache_usr() {
  local usr old
  usr=$(cached_usr "$1")
  ! has_cached_usr "$1" || return 0
  for old in $(docker volume ls --quiet --filter "label=pgcm.usr=$1"); do
    [ -n "$(docker volume ls --quiet --filter "label=pgcm.lower=$old")" ] || docker volume rm "$old" > /dev/null 2>&1 || true
  done
  docker volume create --label "pgcm.usr=$1" "$usr" > /dev/null
  fill_usr "$1" "$usr"
  # The volume hides the program that Docker mounts there for --init.
  docker run --rm --init --network none --volume "$usr:/mnt" --entrypoint cp "$1" /sbin/docker-init /mnt/sbin/docker-init
}

# make_usr IMAGE VOLUME: a writable /usr with this cluster's $label. It is an overlay on the cache if there is one, and
# if Docker may mount that. A copy takes ten seconds.
make_usr() {
  local cache lower create=(docker volume create --label "${label:?}")
  cache=$(cached_usr "$1")
  if has_cached_usr "$1" && lower=$(mountpoint_of "$cache"); then
    "${create[@]}" "$2-upper"
    "${create[@]}" "$2-work"
    "${create[@]}" --label "pgcm.lower=$cache" --opt type=overlay --opt device=overlay \
      --opt "o=lowerdir=$lower,upperdir=$(mountpoint_of "$2-upper"),workdir=$(mountpoint_of "$2-work")" "$2"
    ! fill_usr "$1" "$2" 2> /dev/null || return 0
    docker volume rm "$2"
  fi
  "${create[@]}" "$2"
  fill_usr "$1" "$2"
} > /dev/null
