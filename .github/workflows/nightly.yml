# No forge has run this file yet. It passes actionlint.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  RUSTUP_TOOLCHAIN: "1.95"
jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        part: [long, seeds, kafka-tests]
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --component clippy,rustfmt
      - uses: actions/setup-go@v5
        with: { go-version: "1.26", cache: false }
      - uses: mamba-org/setup-micromamba@v2 # The stages deny and stores install programs from conda-forge.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/nightly ${{ matrix.part }}
