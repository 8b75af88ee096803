# No forge has run this file yet. It passes actionlint.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The stage lint asks Git which files are new.
      - run: rustup update stable && rustup default stable
      - uses: mamba-org/setup-micromamba@v2 # The stages deny and stores install programs from conda-forge.
      # The script installs Debian packages, and some stages create namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable && rustup default stable && rustup component add clippy rustfmt
      - run: cargo xtask test --quick
