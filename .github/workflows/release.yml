# Builds the signed directory of a release for its tag. CONTRIBUTING.md lists what the environment `release` must have.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    environment: release
    # The container image gets the libraries of Debian 12. The base system of the VM images needs mounts, and the
    # host checks need a real file system in /var/tmp. Two SDKs of the hosted runner are mounted only to free their disk space.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /var/tmp --volume /usr/local/lib/android:/unused/android --volume /usr/share/dotnet:/unused/dotnet
    env:
      # rust-toolchain.toml would select the newest release.
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v7
        with:
          # The test of an upgrade builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/release-tools
      - name: Import the signing key
        env:
          SECRET_KEY: ${{ secrets.RELEASE_SECRET_KEY }}
        run: printf '%s\n' "${SECRET_KEY:?set the secret RELEASE_SECRET_KEY}" | gpg --batch --import
      - name: Build and sign
        env:
          KEY: ${{ vars.RELEASE_KEY }}
          URL: ${{ vars.RELEASE_URL }}
          DEBEMAIL: ${{ vars.RELEASE_EMAIL }}
        run: make site KEY="$KEY" URL="$URL"
      # The tests run other projects' programs.
      - name: Remove the signing key
        run: gpgconf --kill all && rm -r "$(gpgconf --list-dirs homedir)"
      - name: Test the files that were signed
        run: make test-release
      # The release tier leaves this out, because it needs Ubuntu's archive.
      - name: Set up a host with Ubuntu 24.04
        run: make job NAME=host-bookworm SUITE=noble
      - name: Keep the directory
        uses: actions/upload-artifact@v7
        with:
          name: site
          path: target/site
          if-no-files-found: error
          compression-level: 0
