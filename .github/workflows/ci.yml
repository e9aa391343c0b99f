name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  # A manual run does the same as the weekly run.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    container:
      # The scripts take their servers from Debian. A newer clippy would bring new warnings.
      image: rust:1.95-bookworm
      # Tests mount disks to cut their power, and split networks.
      options: --init --privileged
    timeout-minutes: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 360 || 90 }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The release check reads the released commits.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: scripts/test all

  advisories:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v3
      - run: scripts/program cargo-deny >>"$GITHUB_PATH"
      - run: cargo deny --locked check advisories

  simulation:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - name: Simulate 20,000 new seeds
        env:
          INBOX_TEST_SEEDS: "20000"
          INBOX_TEST_FAILURES: "20"
        # Each run gets its own range of seeds, and rerunning a job repeats that range. The job fails on any false skip
        # or rerun, or if checkpoints fail to help in more than one of 2,000 seeds. It prints that rate.
        run: |
          export INBOX_TEST_SEED=$((GITHUB_RUN_ID * INBOX_TEST_SEEDS))
          echo "To reproduce at $GITHUB_SHA: INBOX_TEST_SEED=$INBOX_TEST_SEED INBOX_TEST_SEEDS=$INBOX_TEST_SEEDS scripts/simulate"
          scripts/simulate
