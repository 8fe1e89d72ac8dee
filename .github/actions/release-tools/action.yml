name: Release tools
description: Prepares the container of a job for `make dist` and its tests. The make targets install everything else.

runs:
  using: composite
  steps:
    # PGO needs the llvm-profdata of the compiler's own LLVM, which Debian 12 lacks.
    - name: Install Rust, with the tools for PGO and the standard library for arm64
      shell: bash
      run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools --target aarch64-unknown-linux-gnu --no-self-update
    # It installs glibc 2.28 with its compiler, and some programs for the tests.
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - name: Let Git use the checkout, which belongs to another user
      shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - name: Free the disk space of two SDKs
      shell: bash
      run: rm -rf /unused/android/* /unused/dotnet/*
