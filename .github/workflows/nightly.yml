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
        target: [long, long-extras, simulate, mutate, linearizable, replicas, page]
    uses: ./.github/workflows/linux.yml
    with:
      target: ${{ matrix.target }}
