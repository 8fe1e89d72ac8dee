# Runs every test that CI leaves out, on one build of the packages.
name: Daily

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: daily

env:
  # rust-toolchain.toml would select the newest release.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The published files are built on Debian 12. The tests mount file systems and boot containers, and the host checks
    # need a real file system in /var/tmp. Two SDKs of the hosted runner are mounted only to free their disk space.
    container: &debian
      image: rust:1.100-bookworm
      options: --privileged --init --volume /var/tmp --volume /usr/local/lib/android:/unused/android --volume /usr/share/dotnet:/unused/dotnet
    steps:
      - &checkout
        uses: actions/checkout@v7
        with:
          # The test of an upgrade builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/release-tools
      - run: make dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
          compression-level: 0

  test:
    needs: dist
    strategy:
      fail-fast: false
      matrix:
        tier: [release, extended]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: *debian
    steps:
      - *checkout
      - uses: ./.github/actions/release-tools
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: target/dist
      - run: make test-${{ matrix.tier }}
      - name: Keep the results and the logs
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-results-${{ matrix.tier }}
          path: target/test-results
