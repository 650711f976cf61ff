# Checks this machine. It needs Docker, and Rust unless a binary is given. Other packages are installed.
# shellcheck shell=bash

need_docker() {
  local answer
  have docker || fail "Docker is missing: install it (Debian: apt-get install docker.io) and run this again"
  answer=$(timeout 20 docker version --format '{{.Server.Version}}' 2>&1) && return
  case "$answer" in
    *[Pp]ermission\ denied*) fail "you may not use the Docker daemon: run this as root or join the group docker" ;;
    *) fail "the Docker daemon does not answer: start it (systemctl start docker). Error: ${answer##*$'\n'}" ;;
  esac
}

need_compose() { docker compose version > /dev/null 2>&1 || have docker-compose || need_packages docker-compose; }

# Compose is a part of Docker, or a program of its own.
docker_compose() { if docker compose version > /dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi; }

# need_packages PACKAGE...: installs them with apt.
need_packages() {
  have apt-get || fail "please install: $*"
  say "installing with apt: $*"
  as_root env DEBIAN_FRONTEND=noninteractive sh -c \
    'apt-get update -qq && apt-get install -qq -y --no-install-recommends "$@"' sh "$@" \
    > "$work_dir/apt.log" 2>&1 || { tail -n 5 "$work_dir/apt.log" >&2; fail "apt could not install: $*"; }
}

# Fails if Rust is older than rust-version in Cargo.toml.
need_rust() {
  local wanted found
  wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$root/Cargo.toml")
  PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
  if ! have cargo || ! have rustc; then
    fail "Rust is missing: install Rust $wanted or newer (rustup), or set PGCM_BINARY"
  fi
  found=$(cd "$root" && rustc --version | cut -d' ' -f2) || fail "rustc does not work here"
  if [ "$(printf '%s\n' "$wanted" "$found" | sort -V | head -n 1)" != "$wanted" ]; then
    fail "Rust $found is too old: pgcm needs $wanted or newer (rustup update stable)"
  fi
}

# Installs what is needed to compile pgcm, besides Rust.
need_build_packages() { have cc || need_packages gcc libc6-dev; }

need_python() { python3 -c 'import ensurepip, venv' 2> /dev/null || need_packages python3-venv; }

# need_python_tools DIRECTORY REQUIREMENTS: installs tools from PyPI into that directory, unless they are there.
need_python_tools() {
  PATH=$1/bin:$PATH
  if cmp --silent "$2" "$1/requirements.txt"; then return; fi
  need_python
  rm -rf "$1"
  python3 -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check --requirement "$2"
  cp "$2" "$1/requirements.txt"
}

# need_conda_programs NAME WHAT: installs the packages of .config/NAME.txt from conda-forge into target/NAME, unless they
# are there. Debian lacks them. WHAT names them in messages.
need_conda_programs() {
  local list=$root/.config/$1.txt prefix=$root/target/$1 log=$work_dir/$1.log
  if cmp --silent "$list" "$prefix/$1.txt"; then return; fi
  have micromamba || fail "micromamba is missing, which installs $2: see https://mamba.readthedocs.io"
  say "installing $2 into target/$1 (up to a minute, once)"
  rm -rf "$prefix"
  micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge --file "$list" \
    > "$log" 2>&1 || { tail -n 10 "$log" >&2; fail "micromamba has failed; see above"; }
  cp "$list" "$prefix/$1.txt"
}

# Sets $programs to the directory with Consul, Kubernetes and Helm.
need_programs() {
  programs=$root/target/programs
  need_conda_programs programs "Consul, Kubernetes and Helm"
}

# Builds the test runner into target/tools, unless this machine has one that is new enough.
need_nextest() {
  local wanted
  PATH=$root/target/tools/bin:$PATH
  if (cd "$root" && cargo nextest show-config version) > /dev/null 2>&1; then return; fi
  wanted=$(sed -n 's/^nextest-version = "\(.*\)"/\1/p' "$root/.config/nextest.toml")
  say "building cargo-nextest $wanted (some minutes, once)"
  cargo install --quiet --locked --debug --root "$root/target/tools" --version "$wanted" cargo-nextest \
    || fail "cargo-nextest does not build; install it as https://nexte.st describes"
}

# start_build PROFILE [OPTION…]: sets $binary to the pgcm to install, which is PGCM_BINARY or a new build. The resource agent,
# pgcm-pgsql, is in the same directory. The build runs in the background until finish_build, because an image, whose
# build mostly waits for the network and the disk, can be made meanwhile.
start_build() {
  if [ -n "${PGCM_BINARY:-}" ]; then
    [ -x "$PGCM_BINARY" ] || fail "PGCM_BINARY=$PGCM_BINARY is not an executable file"
    [ -x "$(dirname "$PGCM_BINARY")/pgcm-pgsql" ] || fail "the resource agent pgcm-pgsql is not next to $PGCM_BINARY"
    binary=$PGCM_BINARY
    return
  fi
  need_rust
  need_build_packages
  say "building pgcm (some minutes, once)"
  binary=${CARGO_TARGET_DIR:-$root/target}/$1/pgcm
  # The build gets a group of processes, which stop_build can end.
  set -m
  (
    cd "$root" || exit
    # If a test starts this script, cargo has set variables that are wrong for this build. They would make cargo compile
    # crates again.
    unset "${!CARGO_PKG_@}" CARGO_MANIFEST_DIR CARGO_MANIFEST_PATH OUT_DIR
    CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=100 \
      with_progress "$work_dir/cargo.log" cargo build --profile "$@" --locked --bin pgcm --bin pgcm-pgsql
  ) < /dev/null &
  builder=$!
  set +m
}

finish_build() {
  local status=0
  [ -z "${builder:-}" ] || wait "$builder" || status=$?
  builder=
  [ "$status" = 0 ] || { tail -n 40 "$work_dir/cargo.log" >&2; fail "pgcm does not build; the errors are above"; }
}

stop_build() { [ -z "${builder:-}" ] || kill -- "-$builder" 2> /dev/null || true; }

# Fails with a clear message if the binary cannot run in the node image.
check_binary_runs() {
  local answer
  answer=$(docker run --rm -i --entrypoint sh "$image" -c \
    'cat > /tmp/pgcm && chmod +x /tmp/pgcm && /tmp/pgcm --version' < "$binary" 2>&1) && return
  case "$answer" in
    *GLIBC_*) fail "$binary was built for a newer glibc than Debian $debian has: build it on Debian $debian or older, or use --debian trixie" ;;
    *) fail "$binary does not run in $image: ${answer##*$'\n'}" ;;
  esac
}

# Fails if a port that the playground publishes is in use on this machine.
check_ports_are_free() {
  local node port
  for node in "${nodes[@]}"; do
    for port in $(published_ports "$node"); do
      port=${port%:*}
      if (exec 3<> "/dev/tcp/127.0.0.1/$port") 2> /dev/null; then
        fail "port $port of this machine is in use (see: ss -ltnp 'sport = :$port'); free it, or set PGCM_CLUSTER=NAME for a cluster without published ports"
      fi
    done
  done
}
