name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        command:
          - scripts/sim --seconds 7200
          - scripts/evidence properties
          - scripts/evidence api-docs oldest-rust
          - scripts/evidence mutants
          - scripts/evidence fuzzing tla
          - scripts/evidence faults
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: {image: "buildpack-deps:bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/tools
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with: {name: "logs-${{ strategy.job-index }}", path: target/evidence}
