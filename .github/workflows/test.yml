name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # on Mondays, all tests with the newest release of every dependency
  workflow_dispatch:
    inputs:
      newest:
        description: Run all tests with the newest dependencies
        type: boolean
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  fast:
    if: github.event_name != 'schedule'
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      PYTHON: python3
      ZMQAGENTS_REQUIRE_ALL: "0" # the job "full" runs the tests that need root or a database
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # tests take earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./tools/test
      - name: Run the other fast tests, which no other job does on this platform
        run: >-
          ./tools/test --only-tests -m 'not slow'
          tests/simulation tests/property tests/conformance tests/contract tests/unit
          tests/integration/docs/test_quickstart.py tests/integration/runtime/faults/test_frozen.py
          tests/integration/devserver/test_dev_app.py tests/integration/conversations/functions/test_recorded.py
          tests/integration/http/a2a/test_client.py tests/integration/http/test_agents.py
          tests/integration/http/ai_sdk/test_routes.py tests/integration/conversations/test_host.py
          tests/integration/pydantic_ai/test_hosting.py tests/integration/testing/test_plugin.py

  windows:
    if: github.event_name != 'schedule'
    runs-on: windows-latest
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    env:
      PYTHONUTF8: "1"
      ZMQAGENTS_REQUIRE_ALL: "0"
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # tools/test needs POSIX process groups, so these steps do its work.
      - name: Install
        run: |
          sed 's/==/<=/' tools/constraints.txt > "$RUNNER_TEMP/constraints.txt"
          python -m pip install --constraint "$RUNNER_TEMP/constraints.txt" uv
          python -m uv pip install --system --constraint "$RUNNER_TEMP/constraints.txt" --editable '.[test]'
      - name: Run the fast tests
        run: >-
          python -m pytest -n 4 --dist loadfile -m 'not slow'
          tests/simulation tests/property tests/conformance tests/contract tests/unit/protocol

  full:
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON((github.event_name == 'schedule' || inputs.newest) && '[1, 2, 3, 4, 5, 6, 7, 8]' || '[1, 2, 3]') }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # .ci/run installs Debian's packages, as root. On this Debian, it also installs Rust to build orjson.
      image: python:3.15-bookworm
      # The tests create network namespaces, wait for orphans to be reaped, listen on ::1, and run PostgreSQL.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0 --shm-size 1g
    env:
      NEWEST: ${{ (github.event_name == 'schedule' || inputs.newest) && 'yes' || '' }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Let root read the checkout's history
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3 # for .NET, Rust, actionlint, llama.cpp and Windows' Python
        with:
          init-shell: none
          generate-run-shell: false
      - run: .ci/run ${NEWEST:+--newest --all} --part "$PART"
        env:
          PART: ${{ matrix.part }}/${{ strategy.job-total }}
