# Each part of `.ci/run` for every push and pull request, and each part of `.ci/long` once a week.
# A run that is started by hand can add `.ci/long`, macOS and Windows. CONTRIBUTING.md describes the parts.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
    inputs:
      long:
        description: Also run .ci/long
        type: boolean
      macos:
        description: Also run the README's test command on macOS
        type: boolean
      windows:
        description: Also run the main paths on Windows
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [quick, types, simulated, processes, alone]
    # The scripts install Debian's packages as root, and tests create network namespaces and loop devices.
    # This image is Debian 12 with Node.js. `--init` reaps the processes whose parents a test has killed.
    container: &debian
      image: node:20-bookworm
      options: --privileged --init
    steps:
      - &checkout
        uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run the released commits
          persist-credentials: false
      - &prepare
        name: Prepare Python and git
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends python3-venv
          git config --system --add safe.directory '*'
      - run: .ci/run ${{ matrix.part }}

  long:
    if: github.event_name == 'schedule' || inputs.long
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part:
          [histories, apps, faults, releases, machines, upgrades, programs, losses, events, timed,
           newest, celery, sqltools, windows, arm, 32bit, lowest]
    container: *debian
    steps:
      - *checkout
      - *prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - name: Add the newest Python
        if: matrix.part == 'newest'
        run: |
          micromamba create -q -y -p /opt/newest -c conda-forge python=3.14
          ln -s /opt/newest/bin/python3.14 /usr/local/bin/
      - run: .ci/long ${{ matrix.part }}

  macos:
    if: inputs.macos
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - *checkout
      - &python
        uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: python3 -m venv .venv && .venv/bin/pip install -q tox && .venv/bin/tox

  windows:
    if: inputs.windows
    runs-on: windows-latest
    timeout-minutes: 90
    defaults:
      run:
        shell: bash
    steps:
      - run: git config --global core.autocrlf false
      - *checkout
      - *python
      - name: Install zbroker with its extras, and in a second environment without them
        run: |
          python -m pip install -q '.[test,arrow,plot,polars,s3,web]'
          python -m venv "$RUNNER_TEMP/plain"
          "$RUNNER_TEMP/plain/Scripts/python" -m pip install -q .
      - name: Run the tests that `tox -e windows` runs under Wine
        env:
          WINDOWS_PLAIN_VENV: ${{ runner.temp }}/plain
        run: |
          mapfile -t listed < <(grep -v -e '^#' -e '^$' tests/platforms/windows.txt)
          python -P -m pytest --platform windows -m "not (long or soak or tools)" --hypothesis-profile=brief \
            tests/platforms "${listed[@]}"
