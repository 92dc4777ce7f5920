name: Linux

on:
  workflow_call:
    inputs:
      target:
        description: A target of make, or --all. Without one, all that has to pass before a change lands.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    # On two cores, .ci/run takes about half an hour. GitHub ends any job after 360 minutes.
    timeout-minutes: ${{ inputs.target && 350 || 120 }}
    container:
      # The tests compare with Debian's etcd. They make network namespaces, and need a process 1 that reaps orphans.
      image: python:3.14-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades run earlier releases
          persist-credentials: false
      - name: Let git read a checkout that another user owns
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ inputs.target }}
