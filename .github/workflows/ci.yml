name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The scripts install their tools by the names that Debian has for them. The hosts of the system
    # tests are namespaces, which need root, and their orphans need an init.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks compare this version with the releases.
          fetch-depth: 0
          persist-credentials: false
      # git trusts only its user's checkouts.
      - run: git config --system safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: cargo install --locked cargo-nextest cargo-deny
      - run: .ci/run

  release:
    if: startsWith(github.ref, 'refs/tags/')
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo publish --dry-run --locked --workspace
      # If a part is named, a missing tool is an error.
      - run: >
          scripts/package --output release --arch amd64 --arch arm64
          --format deb --format rpm --format tar --format image
      # The release exists already if it has made the tag, or if this job runs again.
      - name: Attach the packages to the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --title "flip ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" --clobber release/flip* release/SHA256SUMS
