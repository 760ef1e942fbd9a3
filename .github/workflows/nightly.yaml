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
          - scripts/sim --seconds 7200 --from "$(date +%s)"
          - scripts/sim properties
          - scripts/mutation --trials 1
          - scripts/fuzz --seconds 180
          - scripts/jepsen --seconds 1800 --seed "$(date +%s)"
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: {image: "buildpack-deps:bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/tools
      - run: ${{ matrix.command }}
