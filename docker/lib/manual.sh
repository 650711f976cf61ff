# The commands of docs/guides/set-up-pacemaker.md. Its blocks of `bash` run as root on pg01, in their order.
# shellcheck shell=bash

manual=docs/guides/set-up-pacemaker.md

# Prints the commands that install Debian's packages. They run while the image is built.
manual_packages() { grep -o 'apt-get install --yes [a-z].*' "$root/$manual"; }

# Writes each block to a file of its own in directory $1: 01, 02 …
extract_manual() {
  mkdir "$1"
  awk -v directory="$1" '
    /^```/ && file { close(file); file = ""; next }
    /^```bash$/ { file = sprintf("%s/%02d", directory, ++count); next }
    file { print > file }' "$root/$manual"
  [ -e "$1/01" ] || fail "$manual contains no block that can be run"
}

# run_block BLOCK: runs it as an administrator does who pastes it into a shell. An error ends the block.
run_block() {
  local block=$1 node edits
  # The manual is written for Postgres 17, and says what to do with another version.
  edits=(-e "s/\b17\b/$postgres_version/g")
  for node in "${nodes[@]}"; do edits+=(-e "s/$(manual_address "$node")/$(address "$node")/g"); done
  sed "${edits[@]}" "$block" | docker exec -i -w /root "$(container pg01)" timeout 300 bash -eus \
    > "$work_dir/block.log" 2>&1 && return
  { printf '\n%s\n\n' "$(cat "$block")"; tail -n 20 "$work_dir/block.log"; } >&2
  fail "this block of $manual failed; the end of its output is above"
}

# The address that a machine has in the manual.
manual_address() { sed -n "s/^\([0-9.]*\) $1$/\1/p" "$root/$manual"; }

# Does everything that the manual says, in its order.
follow_manual() {
  local block
  extract_manual "$work_dir/manual"
  for block in "$work_dir"/manual/*; do
    # The image has Debian's packages.
    if grep -q 'apt-get install --yes [a-z]' "$block"; then continue; fi
    say "$manual: $(head -n 1 "$block")"
    run_block "$block"
  done
}
