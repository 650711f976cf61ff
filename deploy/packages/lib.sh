# What `build` and `dist` share: they compile the programs for a target, and pack them with the files of nfpm.yaml.
#
# zig links the programs for glibc 2.28, so they run on Debian 10, Ubuntu 20.04, RHEL 8 and everything newer. nfpm makes
# both packages from one list of files. cargo-deb and cargo-generate-rpm would need a list each, and some minutes to
# compile.
# shellcheck shell=bash

root=$PWD
# shellcheck source=docker/lib/common.sh
. docker/lib/common.sh
# shellcheck source=docker/lib/host.sh
. docker/lib/host.sh

work_dir=$root/target/package-build
files=$work_dir/files
own_processor=$(uname -m)
umask 022

# Prints the name that Debian and Docker have for a processor.
architecture() {
  case "$1" in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) fail "there are packages for x86_64 and aarch64, but not for $1" ;;
  esac
}

# cargo_for TARGET ARGUMENT…: runs `cargo zigbuild`. If this machine's Rust lacks the standard library of that target, the
# Rust of .config/cross.txt compiles the library too. So no build changes the Rust that the user has installed.
cargo_for() {
  local target=$1 cross=$root/target/cross
  if [ -d "$(rustc --print target-libdir --target "${target%%.*}")" ]; then
    cargo zigbuild --target "$target" "${@:2}"
    return
  fi
  need_conda_programs cross "Rust for other targets"
  # That Rust has no files with which a static program starts, but zig has. conda-forge is some releases behind
  # the Rust that Cargo.toml asks for.
  PATH=$cross/bin:$PATH RUSTC_BOOTSTRAP=1 RUSTFLAGS="$RUSTFLAGS -Clink-self-contained=no" \
    cargo zigbuild -Zbuild-std=std,panic_unwind --ignore-rust-version --target "$target" "${@:2}"
}

# build_program TARGET PROGRAM PACKAGE PROFILE. The paths of this machine would otherwise be in the program.
build_program() {
  RUSTFLAGS="--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo --remap-path-prefix=$root=pgcm" \
    cargo_for "$1" --locked --bin "$2" --package "$3" --profile "$4"
  install "${CARGO_TARGET_DIR:-target}/${1%%.*}/$4/$2" "$files/"
}

# build_programs PROCESSOR gnu|musl. In a single build the resource agent would get all features that pgcm needs of
# their common crates.
build_programs() {
  local target=$1-unknown-linux-${2/gnu/gnu.2.28}
  say "building the programs for $1 with ${2/gnu/glibc}"
  build_program "$target" pgcm pgsql-cluster-manager release
  build_program "$target" pgcm-pgsql pgcm-resource-agent agent
}

# Writes what nfpm.yaml expects besides the programs.
write_files() {
  local shell
  mkdir "$files/man"
  "$files/pgcm" man-pages "$files/man"
  gzip -9n "$files"/man/*
  for shell in bash fish zsh; do "$files/pgcm" completions "$shell" > "$files/pgcm.$shell"; done
  deploy/packages/crates licences | gzip -9n > "$files/crate-licences.gz"
  # Debian wants a changelog in its own format.
  gzip -9n > "$files/changelog.gz" <<TEXT
pgcm ($VERSION) unstable; urgency=medium

  * CHANGELOG.md describes all changes.

 -- $MAINTAINER  $(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")
TEXT
}

# Builds the manual, the programs for this machine, and the files that those programs write. Sets $VERSION.
prepare_files() {
  architecture "$own_processor" > /dev/null
  rm -rf "$files"
  mkdir -p "$files"
  need_python_tools "$work_dir/tools" deploy/packages/requirements.txt
  docs/book/build
  # Cargo does not notice a new tag, which changes the version.
  touch src/main.rs resource-agents/pgsql/src/main.rs
  build_programs "$own_processor" gnu
  # CONTRIBUTING.md lists the forms of the version.
  VERSION=$("$files/pgcm" --version | cut -d ' ' -f 2)
  case "$VERSION" in
    *[~+]0.*)
      echo "warning: $VERSION has no count of commits, so it does not sort among other builds;" \
        "run git fetch --unshallow, or set PGCM_BUILD" >&2 ;;
  esac
  # The same commit gives the same packages.
  SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
  # Who made the commit answers for its packages.
  MAINTAINER=${MAINTAINER:-$(git log -1 --format='%an <%ae>')}
  write_files
  # nfpm gives that date to single files, but not to those of a tree.
  find target/manual target/manual-build/pages -exec touch --date="@$SOURCE_DATE_EPOCH" {} +
}

# pack_programs PROCESSOR deb|rpm TARGET: packs the programs that were built last into that file or directory.
pack_programs() {
  # These are not exported, because another date would make Cargo compile all C code again.
  ARCHITECTURE=$(architecture "$1") VERSION=$VERSION SOURCE_DATE_EPOCH=$SOURCE_DATE_EPOCH MAINTAINER=$MAINTAINER \
    nfpm package --config deploy/packages/nfpm.yaml --packager "$2" --target "$3"
}

# finish_directory DIRECTORY: adds the SBOM and the checksums of all files.
finish_directory() {
  VERSION=$VERSION deploy/packages/crates sbom > "$1/pgcm-$VERSION.cdx.json"
  (cd "$1" && sha256sum pgcm* > SHA256SUMS)
  ls -l "$1"
}
