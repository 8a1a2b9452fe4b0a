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
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks compare this version with the releases.
          fetch-depth: 0
          persist-credentials: false
      # scripts/dev/api reads the rustdoc of this version.
      - run: rustup toolchain install 1.95 --component clippy,rustfmt && rustup default 1.95
      - run: cargo install --locked cargo-nextest cargo-deny
      # The hosts of the system tests are namespaces, which need root. git trusts only its user's checkouts.
      - run: sudo git config --system safe.directory "$PWD"
      - run: sudo env "PATH=$PATH" "CARGO_HOME=$HOME/.cargo" "RUSTUP_HOME=$HOME/.rustup" .ci/run

  release:
    if: startsWith(github.ref, 'refs/tags/')
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo publish --dry-run --locked --workspace
      # If a part is named, a missing tool is an error.
      - run: >
          scripts/package --output release --arch amd64 --arch arm64
          --format deb --format rpm --format tar --format image
      - uses: actions/upload-artifact@v4
        with:
          name: flip-${{ github.ref_name }}
          path: |
            release/flip*
            release/SHA256SUMS
