# No forge has run this file yet. It passes actionlint.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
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
        with:
          fetch-depth: 0
      - run: rustup update stable && rustup default stable
      - uses: mamba-org/setup-micromamba@v2 # The stages deny and stores install programs from conda-forge.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/nightly ${{ matrix.part }}
