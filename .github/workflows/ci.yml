# No forge has run this file yet. It passes actionlint.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
env:
  RUSTUP_TOOLCHAIN: "1.95" # Clippy denies warnings, and a later release has new ones.
jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 120 # A run without the cache builds everything and runs every stage.
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --component clippy,rustfmt
      - uses: actions/setup-go@v5
        with: { go-version: "1.26", cache: false }
      - uses: mamba-org/setup-micromamba@v2 # The stages deny and stores install programs from conda-forge.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/zwirn
          key: linux-${{ env.RUSTUP_TOOLCHAIN }}-${{ github.sha }}
          restore-keys: linux-${{ env.RUSTUP_TOOLCHAIN }}-
      # The script installs Debian packages, and some stages create namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - run: sudo chown -R "$USER" ~/.cache/zwirn # The cache is saved without root.
  # The other stages need Linux and Chromium, which the Arm runner lacks.
  quick:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --component rustfmt
      - run: cargo xtask test --quick
