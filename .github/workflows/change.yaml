name: Change
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: change-${{ github.ref }}
  cancel-in-progress: true
jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests create namespaces, cgroups and loop devices.
    container: {image: "buildpack-deps:bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/tools
      - run: .ci/run
