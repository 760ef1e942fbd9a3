name: Install the tools
description: Installs the pinned compiler and the other prerequisites of .ci/run in a Debian container.
runs:
  using: composite
  steps:
    # The version is here because a rust-toolchain.toml would make every user download it.
    - uses: dtolnay/rust-toolchain@1.95.0
      with:
        components: clippy, rustfmt
    - uses: actions/setup-go@v5
      with: {go-version: stable, cache: false}
    - uses: mamba-org/setup-micromamba@v2
      with: {init-shell: none}
    - shell: bash
      run: |
        git config --global --add safe.directory "$PWD"
        apt-get update
        apt-get install -y default-jdk-headless e2fsprogs faketime iproute2 maven npm python3-venv
