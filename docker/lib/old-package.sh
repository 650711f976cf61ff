# shellcheck shell=bash
# The package that a test updates from.

# Sets $old to the package that OLD names. That of a commit is built once, which takes some minutes.
need_old_package() {
  local commit tree=$work_dir/old
  old=${OLD:-}
  if [ -z "$old" ] || [ -f "$old" ]; then return; fi
  commit=$(git -C "$root" rev-parse --verify --quiet "$old^{commit}") || fail "OLD=$old is neither a file nor a commit"
  old=$root/target/old-packages/$commit.deb
  if [ -f "$old" ]; then return; fi
  # Older commits need protoc.
  have protoc || need_packages protobuf-compiler libprotobuf-dev
  say "building the package of $OLD"
  mkdir -p "$tree" "$(dirname "$old")"
  git -C "$root" archive "$commit" | tar --extract --directory "$tree"
  # There is no commit that could say these.
  (
    cd "$tree" || exit
    unset CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER
    SOURCE_DATE_EPOCH=0 MAINTAINER='test <test@localhost>' deploy/packages/build
  ) > "$work_dir/old.log" 2>&1 \
    || { tail -n 20 "$work_dir/old.log" >&2; fail "the package of $OLD does not build; see above"; }
  cp "$tree"/target/packages/pgcm_*.deb "$old"
  rm -rf "$tree"
}
