# The commands of a guide to a major upgrade, on a playground. The first line of each block says where it runs.
# shellcheck shell=bash

upgrade_guide=docs/guides/upgrade.md
# For a cluster that is no playground: a script for sed that gives the guide its names.
own_names=

# Sets $first to the primary, $old_version to its version, and $new_version to the next one that Debian has.
plan_upgrade() {
  first=$(in_node pg01 pgcm status --output json | in_node pg01 jq -r .cluster.primary.name)
  in_node pg01 pgcm status --output json | in_node pg01 jq -e '.upgrade == null' > /dev/null \
    || fail "this playground is in an upgrade; start over: ${invocation}down"
  old_version=$(as_postgres "$first" psql -XAtc "SELECT current_setting('server_version_num')::int / 10000")
  new_version=$(in_node pg01 ls -v /usr/lib/postgresql | awk -v old="$old_version" '$1 > old { print; exit }')
  [ -z "$new_version" ] || return 0
  [ "$debian" = trixie ] || fail "this playground has the newest Postgres of its image; start over: ${invocation}down"
  new_version=18
  say "installing Postgres 18 from Debian's next release, with its C library"
  local node
  for node in "${pg_nodes[@]}"; do install_next_postgres "$node"; done
}

# shellcheck disable=SC2016 # the node expands this
install_next_postgres() {
  in_node "$1" bash -ec '
    mirror=$(grep -rhoE "https?://[^ ]+" /etc/apt/sources.list /etc/apt/sources.list.d | grep -v security | head -n 1)
    echo "deb $mirror forky main" > /etc/apt/sources.list.d/next.list
    printf "Package: *\nPin: release n=forky\nPin-Priority: 100\n" > /etc/apt/preferences.d/next
    mkdir -p /etc/postgresql-common/createcluster.d
    echo "create_main_cluster = false" > /etc/postgresql-common/createcluster.d/upgrade.conf
    printf "#!/bin/sh\nexit 101\n" > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
    apt-get update -qq && apt-get install -qq --yes postgresql-18 libc6/forky libc-bin/forky libpq5/forky locales/forky
    rm /usr/sbin/policy-rc.d' > "$work_dir/block.log" 2>&1 && return
  tail -n 20 "$work_dir/block.log" >&2
  fail "Postgres 18 cannot be installed on $1; begin with an older version: ${invocation}down && ${invocation}demo --upgrade"
}

# follow_upgrade NUMBER…: runs the blocks of these sections.
follow_upgrade() {
  local section block
  for section in "$@"; do
    rm -rf "$work_dir/upgrade"
    mkdir "$work_dir/upgrade"
    awk -v directory="$work_dir/upgrade" -v wanted="$section." '
      /^## / { section = $2 }
      /^```/ && file { close(file); file = ""; next }
      /^```bash$/ && section == wanted { file = sprintf("%s/%02d", directory, ++count); next }
      file { print > file }' "$root/$upgrade_guide"
    for block in "$work_dir"/upgrade/*; do run_upgrade_block "$block"; done
  done
}

run_upgrade_block() {
  local block=$1 head node hosts=() manager=Pacemaker
  [ "$kind" != patroni ] || manager=Patroni
  head=$(head -n 1 "$block")
  # Any other block is an example.
  [[ $head = "# On "* ]] || return 0
  [[ $head != *", with "* || $head = *", with $manager" ]] || return 0
  case "${head%%, with *}" in
    "# On pg01" | "# On any node") hosts=("$first") ;;
    "# On each node") hosts=("${pg_nodes[@]}") ;;
    "# On the other nodes") for node in "${pg_nodes[@]}"; do [ "$node" = "$first" ] || hosts+=("$node"); done ;;
    "# On each machine with a PgBouncer") hosts=("${nodes[@]}") ;;
    *) fail "a block of $upgrade_guide does not say where it runs: $head" ;;
  esac
  # The image has the packages. The first replacement keeps the second from meeting its result.
  sed -i -e '/^apt-get install/d' -e 's/\b18\b/@NEW@/g' -e "s/\b17\b/$old_version/g" -e "s/@NEW@/$new_version/g" \
    -e "s/\bpg01\b/$first/g" -e "$own_names" "$block"
  say "${hosts[*]}: $(sed -n 2p "$block" | cut -c 1-90)"
  for node in "${hosts[@]}"; do
    in_node "$node" sh -c 'cat > /root/block' < "$block"
    if ! in_node "$node" timeout 1200 bash -eu /root/block <<< y > "$work_dir/block.log" 2> "$work_dir/block.errors"; then
      { printf '\n%s\n\n' "$(cat "$block")"; tail -n 20 "$work_dir"/block.{errors,log}; } >&2
      fail "this block of $upgrade_guide failed on $node; the end of its output is above"
    fi
    ! grep -q '^pgcm upgrade' "$block" || sed 's/^Continue.*N] //; s/^/       /' "$work_dir/block.log"
  done
}

# watch_memory NODE: notes the peak of memory of each pgcm there, for peak_memory_kb.
# shellcheck disable=SC2016 # the node expands this
watch_memory() {
  watched=$1
  docker exec --detach "$(container "$watched")" sh -c \
    'while sleep 0.5; do for pid in $(pgrep -x pgcm); do grep VmHWM /proc/$pid/status; done; done > /root/memory'
}

peak_memory_kb() { in_node "${watched:-$first}" cat /root/memory | awk '$2 > peak { peak = $2 } END { print peak }'; }
