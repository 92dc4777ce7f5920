# The long suites that nightly.yml leaves out. RELEASING.md names those that need their own machine.
name: Weekly suites

on:
  schedule:
    - cron: "43 9 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        target: [long ROUNDS=20, jobs, neighbours, scale, gossip-scale, soak, fuzz, patroni]
    uses: ./.github/workflows/linux.yml
    with:
      target: ${{ matrix.target }}
