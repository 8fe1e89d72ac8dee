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

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal --component rustfmt,clippy
          echo "RUST_VERSION=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_ENV"
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      # `make kubeadm` installs kubeadm with it. .ci/run installs everything else.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none
      - name: Cache the Rust build
        uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            target/debug
          key: rust-${{ env.RUST_VERSION }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
      - name: Cache etcd, the clients and the Go build
        uses: actions/cache@v4
        with:
          path: |
            ~/.cache/go-build
            ~/go/pkg/mod
            target/clients
            target/etcd
            target/grpc-clients
          key: tools-${{ hashFiles('tests/tools/*', 'tests/clients/grpc/*') }}
      # The tests install packages, mount file systems and boot containers, so they need root.
      - name: Lint and test
        run: >
          sudo env "PATH=$RUNNER_TEMP/bin:$PATH" "RUSTUP_HOME=$HOME/.rustup" "CARGO_HOME=$HOME/.cargo"
          "GOPATH=$HOME/go" "GOCACHE=$HOME/.cache/go-build" .ci/run
      - name: Make the cached files readable
        run: sudo chown -R "$USER" target ~/.cargo ~/.cache/go-build ~/go
      - name: Keep the times and logs of the tests
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-results
          path: target/test-results
