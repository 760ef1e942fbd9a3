name: Release
on:
  workflow_dispatch:
permissions:
  contents: read
jobs:
  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: {image: "buildpack-deps:bookworm", options: --privileged --init}
    env:
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
    steps:
      # The packages' version includes the number of commits.
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: ./.github/actions/tools
      - run: |
          apt-get install -y binutils buildah
          python3 -m venv /opt/zig
          /opt/zig/bin/pip install cargo-zigbuild
          PATH="/opt/zig/bin:$PATH" scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/packages
  draft:
    needs: package
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {path: packages, merge-multiple: true}
      - run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          cd packages
          sha256sum mainstay* >SHA256SUMS
          gh release create "v$version" --draft --target "$GITHUB_SHA" \
            --notes "See CHANGELOG.md." mainstay* SHA256SUMS
  publish:
    needs: draft
    runs-on: ubuntu-24.04
    permissions: {contents: read, packages: write, id-token: write, attestations: write}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {path: packages, merge-multiple: true}
      # buildah and Helm read Docker's credentials too.
      - uses: docker/login-action@v3
        with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
      - id: push
        shell: bash
        run: scripts/packaging/publish packages "ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v2
        with: {subject-path: packages/mainstay*}
      - uses: actions/attest-build-provenance@v2
        with:
          subject-name: ${{ steps.push.outputs.image }}
          subject-digest: ${{ steps.push.outputs.image_digest }}
          push-to-registry: true
      - uses: actions/attest-build-provenance@v2
        with:
          subject-name: ${{ steps.push.outputs.chart }}
          subject-digest: ${{ steps.push.outputs.chart_digest }}
          push-to-registry: true
