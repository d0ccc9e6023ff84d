# Calls the same make targets as a developer. See CONTRIBUTING.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "0"

jobs:
  make:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        # Every push and pull request gets the gate. The slow tests run at night, or on request.
        targets: >-
          ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name)
          && '["lint check-kubernetes", "demo test", "test-extra ONLY=scripts"]'
          || '["test-full"]') }}
    container:
      image: rust:1.95-bookworm
      # The lab creates network namespaces, mounts file systems and loads BPF programs.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - name: Let root read the clone, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the linters
        if: startsWith(matrix.targets, 'lint')
        run: |
          rustup component add clippy rustfmt
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends npm
      - name: Install the linters of atm-kubernetes
        if: matrix.targets == 'test-full'
        run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.targets == 'test-full'
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.targets }}
      - run: make ${{ matrix.targets }}
