# Runs a slice of the release tier each day. A cache passes the results to the next slice, so the workflow needs no
# right to push.
name: Release tier

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-tier

jobs:
  slice:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The published files are built on Debian 12. The tests mount file systems and boot containers, and the host checks
    # need a real file system in /var/tmp. Two SDKs of the hosted runner are mounted only to free their disk space.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /var/tmp --volume /usr/local/lib/android:/unused/android --volume /usr/share/dotnet:/unused/dotnet
    env:
      # rust-toolchain.toml would select the newest release.
      RUSTUP_TOOLCHAIN: "1.100"
      # An estimate for the builds, toolchains and images of one slice.
      FREE_GIB_MIN: 25
    steps:
      - uses: actions/checkout@v7
        with:
          # The test of an upgrade builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      # It installs kubeadm and cargo-deny. The setups of tests/jobs.toml install everything else.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # A full disk would otherwise show as failures of unrelated jobs, an hour later.
      - name: Check the disk space
        run: |
          rm -rf /unused/android/* /unused/dotnet/*
          for directory in . /var/tmp; do
            free=$(df --block-size=1G --output=avail "$directory" | tail -n 1)
            [ "$free" -ge "$FREE_GIB_MIN" ] || { echo "$directory has $free GiB free; a slice needs $FREE_GIB_MIN"; exit 1; }
          done
      - name: Restore the results of the last slice
        id: results
        uses: actions/cache/restore@v5
        with:
          path: target/test-results/test-release.jsonl
          key: results-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: results-
      # Each run starts without a build directory, and needs up to 45 of the minutes for the published build.
      - name: Run a slice
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make test-release MINUTES=120
      - name: Save the results for the next slice
        if: always() && steps.results.outcome == 'success'
        uses: actions/cache/save@v5
        with:
          path: target/test-results/test-release.jsonl
          key: ${{ steps.results.outputs.cache-primary-key }}
      - name: Show the disk space that is left
        if: always()
        run: df --human-readable . /var/tmp
      - name: Keep the results and the logs
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-results
          path: target/test-results
