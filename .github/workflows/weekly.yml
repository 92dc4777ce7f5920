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
        target: [live, chaos, platform, jobs, neighbours, scale, gossip-scale, soak, fuzz, beat, patroni]
    uses: ./.github/workflows/linux.yml
    with:
      target: ${{ matrix.target }}
