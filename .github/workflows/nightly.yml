name: Long suites

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        target: ["--all", long, long-extras, simulate, mutate, linearizable, replicas]
    uses: ./.github/workflows/linux.yml
    with:
      target: ${{ matrix.target }}
