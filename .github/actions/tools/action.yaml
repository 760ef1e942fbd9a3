name: Install the tools
description: Installs the pinned compiler and the other prerequisites of .ci/run in a Debian container.
runs:
  using: composite
  steps:
    # The version is here because a rust-toolchain.toml would make every user download it.
    - uses: dtolnay/rust-toolchain@1.100.1
      with:
        components: clippy, rustfmt
    - uses: actions/setup-go@v5
      with: {go-version: "1.27", cache: false}
    - uses: actions/setup-java@v5
      with: {distribution: temurin, java-version: "25"}
    - uses: stCarolas/setup-maven@v5
      with: {maven-version: 3.10.3}
    - uses: actions/setup-node@v5
      with: {node-version: "26"}
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
        environment-name: tools
        create-args: python=3.15
    - shell: bash
      run: |
        git config --global --add safe.directory "$PWD"
        mkdir "$RUNNER_TEMP/bin"
        ln -s "$MAMBA_ROOT_PREFIX"/envs/tools/bin/python3 "$RUNNER_TEMP/bin"
        echo "$RUNNER_TEMP/bin" >>"$GITHUB_PATH"
        apt-get update
        apt-get install -y e2fsprogs faketime iproute2
