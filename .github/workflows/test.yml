name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.15-bookworm
      options: --privileged --init  # the tests make network namespaces
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git make procps
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # the tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      # It installs kubo. A test whose tool is missing fails, since CI=true.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: bash .ci/run

  node:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python packaging/bootstrap.py
      - name: Use the node
        env:
          VENV_PYTHON: .venv/${{ runner.os == 'Windows' && 'Scripts' || 'bin' }}/python
        run: |
          grep -oE '^(pytest|paho-mqtt)==[^ ]+' requirements.lock | xargs "$VENV_PYTHON" -m pip install
          "$VENV_PYTHON" -P -m pytest --noconftest -c tests/kinds/platforms/use.ini tests/kinds/platforms/on_this_system.py
