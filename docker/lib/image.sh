# Builds the images: a minimal Debian, and the node image based on it.
# shellcheck shell=bash

has_image() { docker image inspect "$1" > /dev/null 2>&1; }

# Prints the name of a minimal Debian image: a local one, or else one from the registry, or else one made by
# debootstrap.
base_image() {
  local candidate
  for candidate in "pgcm-base:$debian" "debian:$debian-slim"; do
    if has_image "$candidate"; then echo "$candidate"; return; fi
  done
  say "pulling debian:$debian-slim" >&2
  if timeout 90 docker pull --quiet "debian:$debian-slim" > "$work_dir/pull.log" 2>&1; then
    echo "debian:$debian-slim"
    return
  fi
  say "no registry answers; creating Debian $debian with debootstrap instead (about a minute)" >&2
  debootstrap_image >&2
  echo "pgcm-base:$debian"
}

debootstrap_image() {
  local tree=$work_dir/debootstrap scripts=/usr/share/debootstrap/scripts source=()
  PATH=$PATH:/usr/sbin:/sbin
  have debootstrap || need_packages debootstrap
  # debootstrap has no script for releases that are newer than itself. All use the script of sid. An empty mirror means
  # the default one.
  [ -e "$scripts/$debian" ] || source=("" "$scripts/sid")
  # debootstrap does not work on file systems mounted nodev or noexec, such as some /tmp.
  with_progress "$work_dir/debootstrap.log" as_root debootstrap --variant=minbase "$debian" "$tree" "${source[@]}" \
    || { tail -n 5 "$work_dir/debootstrap.log" >&2; fail "debootstrap could not create Debian $debian"; }
  # Debian's own images for containers have no documentation either. Docker handles each file several times.
  printf 'path-exclude %s/*\n' /usr/share/{doc,info,locale,man} | as_root tee "$tree/etc/dpkg/dpkg.cfg.d/playground" > /dev/null
  as_root find "$tree"/usr/share/{doc,info,locale,man} "$tree/var/cache/apt/archives" -mindepth 1 -not -name partial -delete
  # Nor do they wait for the disk after each package.
  echo force-unsafe-io | as_root tee --append "$tree/etc/dpkg/dpkg.cfg.d/playground" > /dev/null
  # The package index of Debian testing expires after a week. An outdated mirror is good enough here.
  echo 'Acquire::Check-Valid-Until "false";' | as_root tee "$tree/etc/apt/apt.conf.d/99playground" > /dev/null
  as_root tar -C "$tree" -c . | docker import - "pgcm-base:$debian" > /dev/null
  as_root rm -rf "$tree"
}

# need_image [least]: sets $image and builds it if needed. Takes a second or two if nothing has changed. With `least`, it
# may lack Patroni, the older Postgres and the tools for tests.
need_image() {
  local target=playground context=$work_dir/image
  image=pgcm-node:$debian
  [ "$debian $kind" != "sid plain" ] || fail "--plain follows a manual for releases of Debian, so it cannot be used with sid"
  if [ "${1:-} $kind" = "least playground" ] && [ "$debian" != sid ] && ! has_image "$image"; then
    target=demo image=pgcm-demo:$debian
  fi
  [ "$debian" != sid ] || target=newest
  if [ "$kind" = plain ]; then target=plain image=pgcm-plain:$debian; fi
  cp -r "$root/docker/image" "$context"
  manual_packages > "$context/packages"
  [ "$target" != newest ] || copy_newest_patroni "$context/patroni"
  build_image "$image" "$context" --target "$target"
}

# copy_newest_patroni DIRECTORY: from PyPI, because even sid gets a new major version late.
copy_newest_patroni() (
  need_python_tools "$root/target/patroni" "$root/docker/image/patroni.txt"
  mkdir "$1"
  cp -r "$root"/target/patroni/lib/python*/site-packages/patroni* "$1"
)

# build_image NAME DIRECTORY OPTION…: builds it on $base, or else on a minimal Debian.
build_image() {
  local base=${base:-}
  [ -n "$base" ] || base=$(base_image) || exit 1
  if has_image "$1"; then
    say "checking the image $1"
  else
    say "building the image $1 on Debian $debian (a few minutes, once)"
  fi
  if ! with_progress "$work_dir/build.log" docker build --build-arg "BASE=$base" --tag "$1" "${@:3}" "$2"; then
    tail -n 20 "$work_dir/build.log" >&2
    fail "the image $1 does not build; the end of the log is above"
  fi
}

# Builds the two images of deploy/container with $binary.
need_container_images() {
  base_image > /dev/null
  finish_build
  cp -r "$root/deploy/container" "$work_dir/"
  cp "$binary" "$work_dir/container/pgcm"
  build_image pgcm-pgbouncer "$work_dir/container"
  build_image pgcm-postgres "$work_dir/container/postgres"
}
