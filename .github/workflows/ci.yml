name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        part: [check, quick, products, loop, epochs, node, sim, commands, integration, rest]
    # Debian as root, where .ci/run installs Chromium and the other tools that tests need.
    # The tests with real links make network namespaces, which needs a privileged container.
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run ${{ matrix.part }}

  without-torch:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    env:
      # tests write their own files without naming an encoding
      PYTHONUTF8: "1"
    defaults:
      run:
        shell: bash
    steps:
      # tests compare stored files byte by byte
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Install
        # The extra `all` without torch, as in `make test-lowest`.
        run: >-
          python -m pip install -c constraints.txt -e '.[demo,watch]'
          loky mlxtend psutil pyarrow scikit-learn scipy
          hypothesis pytest pytest-asyncio pytest-timeout pytest-xdist
      - name: Run the quick tests that need no torch
        # The folders come from the Makefile, which itself needs a POSIX environment.
        run: |
          read -ra folders <<<"$(sed -n 's/^WITHOUT_TORCH := .*,\(.*\))$/\1/p' Makefile)"
          test "${#folders[@]}" -gt 0
          workers=$(python -c 'import os; print(os.cpu_count() + 1, end="")')
          python -m pytest -n "$workers" --dist worksteal -m 'not slow' "${folders[@]/#/tests/}"
