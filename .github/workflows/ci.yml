name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # Warnings are errors, so a new release of Rust could fail an unchanged commit.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - name: Cache the Rust build
        uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target/debug
          key: rust-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
      - name: Cache etcd and the Go build
        uses: actions/cache@v5
        with:
          path: |
            ~/.cache/go-build
            ~/go/pkg/mod
            target/etcd
          key: tools-${{ hashFiles('tests/tools/*') }}
      - name: Allow user namespaces, for the tests of a bake without root
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # The tests install packages, mount file systems and boot containers, so they need root.
      - name: Lint and test
        run: >
          sudo env "PATH=$PATH" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" "RUSTUP_HOME=$HOME/.rustup" "CARGO_HOME=$HOME/.cargo"
          "GOPATH=$HOME/go" "GOCACHE=$HOME/.cache/go-build" .ci/run
      - name: Make the cached files readable
        run: sudo chown -R "$USER" target ~/.cargo ~/.cache/go-build ~/go
      - name: Keep the times and logs of the tests
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-results
          path: target/test-results
