# Builds, tests and publishes a release for each tag. CONTRIBUTING.md says what comes before.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          # Build scripts of crates must not find the token in the checkout.
          persist-credentials: false
          # The test of `cargo install` clones the checkout.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - name: Prepare for both processors
        run: |
          rustup update stable
          rustup target add x86_64-unknown-linux-musl aarch64-unknown-linux-gnu aarch64-unknown-linux-musl
          sudo apt-get update && sudo apt-get install --yes qemu-user-static
          # Four builds and the images need more room than the machine has left.
          sudo rm -rf /usr/local/lib/android
      - name: Take the addresses from the repository
        run: |
          echo "REPOSITORY=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" >> "$GITHUB_ENV"
          # Names of images have no capital letters.
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - run: make package-test dist-test
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/manual
          retention-days: 30
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          deploy/packages/publish "$GITHUB_REF_NAME"

  manual:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4
