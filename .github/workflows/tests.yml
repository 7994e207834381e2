# The same checks as .ci/run, in parallel jobs, and tests on macOS and Windows.
# Tags and a weekly schedule also run the release tier.
name: Tests

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.target }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 25
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: lint, python: "3.15" }
          - { target: test, python: "3.15" }
          - { target: test-slow, python: "3.15" }
          - { target: test-lowest, python: "3.15" }
          - { target: test-newest, python: "3.x" }
          - { target: test-free-threaded, python: "3.15t" }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests run the commits of earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
      - if: matrix.target != 'test-slow'
        run: make ${{ matrix.target }} DURATIONS=25 FREE_THREADED=python
      # The partition and platform tests create network namespaces, which needs root.
      - if: matrix.target == 'test-slow'
        run: sudo env "PATH=$PATH" sh -c '.ci/install && make test-slow DURATIONS=25'

  macos:
    name: test (macOS)
    runs-on: macos-latest
    timeout-minutes: 25
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: make test DURATIONS=25

  windows:
    name: tests for Windows
    runs-on: windows-latest
    timeout-minutes: 25
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python -m pip install --upgrade "pip>=25.1"
      - run: python -m pip install -e ".[celery]" --group windows
      - run: python -m tests.windows --durations 25

  release:
    name: release (${{ matrix.part }})
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 40 # Leaves room for the installation and for a slow runner.
    strategy:
      fail-fast: false
      matrix:
        part:
          - unit-1
          - unit-2
          - integration-1
          - integration-2
          - integration-3
          - integration-4
          - simulation-1
          - simulation-2
          - simulation-3
          - chaos
          - partitions
          - platform-1
          - platform-2
          - platform-3
          - properties
          - failed-seeds
          - mutations-1
          - mutations-2
          - fuzz
          - lowest-integrations
          - windows
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - if: matrix.part == 'windows'
        uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" sh -c '.ci/install && make test-release PART=${{ matrix.part }}'
