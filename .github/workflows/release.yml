# Builds and tests the packages for each tag, and puts them into a draft release. CONTRIBUTING.md says what is next.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          # Only the last step may write to the repository.
          persist-credentials: false
      # It installs mdBook, for the manual in the packages.
      - uses: mamba-org/setup-micromamba@v2
      - run: make package-test
      - name: Compare the tag with the version in Cargo.toml
        run: test -e "target/packages/pgcm-${GITHUB_REF_NAME#v}.cdx.json"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "pgcm ${GITHUB_REF_NAME#v}" \
            --notes "CHANGELOG.md describes all changes." target/packages/*
