# Runs a slice of the release tier each day, and commits its results, from which the next slice continues.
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
    # need a real file system in /var/tmp.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /var/tmp
    env:
      # rust-toolchain.toml would select the newest release.
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of an upgrade builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      # It installs kubeadm and cargo-deny. The setups of tests/jobs.toml install everything else.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Each run starts without a build directory, and needs up to 45 of the minutes for the published build.
      - name: Run a slice
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make test-release MINUTES=120
      - name: Keep the table
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: table
          path: tests/results.tsv
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-results
          path: target/test-results

  # A separate job, so that the code which the tests download never has the right to push.
  commit:
    needs: slice
    if: always()
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/download-artifact@v4
        with:
          name: table
          path: tests
      - name: Commit the table
        run: |
          git diff --quiet tests/results.tsv && exit
          git config user.name "github-actions[bot]"
          git config user.email "41898282+github-actions[bot]@users.noreply.github.com"
          git commit --message "Record a slice of the release tier" tests/results.tsv
          git pull --rebase origin "$GITHUB_REF_NAME"
          git push origin "HEAD:$GITHUB_REF_NAME"
