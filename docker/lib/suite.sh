# shellcheck shell=bash
# What the scripts share that run tests in containers. They run in the root of the checkout.

# If a whole group of processes is ended, make sends the signal a second time. That must not interrupt the cleanup.
trap 'trap "" TERM; exit 143' TERM

# The limit for hangs, as in crates/testing.
hang_limit_s=$((60 * ${PGCM_SLOW:-1}))

# eventually COMMAND…: waits until it succeeds. Otherwise it fails with the command's last output. LIMITS=3 before it
# waits three times as long.
eventually() {
  local limit_s=$((hang_limit_s * ${LIMITS:-1})) deadline said
  deadline=$((SECONDS + limit_s))
  until said=$("$@" 2>&1); do
    if [ "$SECONDS" -ge "$deadline" ]; then
      printf 'last seen: %s\nwaited %s s for: %s\n' "$said" "$limit_s" "$*" >&2
      exit 1
    fi
    sleep 0.3
  done
}

# save_log NAME COMMAND…: writes what the command prints to a file in target/logs. Logs on the terminal would bury the
# cause of a failure.
save_log() {
  mkdir -p target/logs
  "${@:2}" > "target/logs/${PGCM_PART:-$PGCM_CLUSTER}.$1.log" 2>&1 || true
}

save_node_logs() { PGCM_LOG_LINES=100000 save_log nodes ./start-cluster.sh logs; }

# finish_cluster STATUS: saves the logs after a failure, removes the cluster unless KEEP is set, and exits.
finish_cluster() {
  local status=$1
  [ "$status" -eq 0 ] || save_node_logs
  [ -n "${KEEP:-}" ] || ./start-cluster.sh down > /dev/null
  exit "$status"
}

# boot_cluster OPTION…: boots a new cluster, which is removed when the script ends. With KEEP=1 it takes the cluster that
# runs, and leaves it running. $boot_script names another start-cluster.sh.
# shellcheck disable=SC2120 # most callers have no options
boot_cluster() {
  # An earlier run may have been interrupted.
  [ -n "${KEEP:-}" ] || ./start-cluster.sh down > /dev/null
  trap 'finish_cluster $?' EXIT
  "${boot_script:-./start-cluster.sh}" up --debian "$PGCM_DEBIAN" "$@"
}

# Builds the image pgcm-applications, which has real drivers.
build_drivers() (
  ./start-cluster.sh image --debian trixie
  context=$(mktemp -d /var/tmp/pgcm-applications.XXXXXX)
  trap 'rm -rf "$context"' EXIT
  target/linters/bin/python -m pip install --quiet --no-deps --no-compile --target "$context/python" \
    --requirement tests/applications/requirements.txt
  base=pgcm-base:trixie
  docker image inspect "$base" > /dev/null 2>&1 || base=debian:trixie-slim
  docker build --quiet --build-arg "BASE=$base" --tag pgcm-applications --file tests/applications/Dockerfile "$context"
)
