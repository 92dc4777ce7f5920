name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    uses: ./.github/workflows/linux.yml

  # Tests that make laptops runs only under Wine and on a simulated macOS.
  laptops:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: macos-15, tools: dev }
          - { system: windows-2025, tools: windows-tests }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install
        run: |
          python -m pip install --constraint constraints.txt pip
          python -m pip install --constraint constraints.txt --group ${{ matrix.tools }} .
          quorate --version
      - name: Clients
        run: python -m pytest -m "not slow and not long" tests/unit/transport/client tests/unit/quorate/test_{memory,sync_client,watch}.py
      # The tests of host names are left out, because they listen on 127.0.0.2 and up, which macOS does not have.
      - name: Servers
        if: runner.os == 'macOS'
        run: |
          python -m pytest -m "not slow and not long" tests/unit/quorate/test_sync_client_threads.py tests/cluster/store/test_forks.py
          quorate cluster up 3
          quorate kv put greeting hello
          quorate cluster down
