# `cargo verify` and the lints for each change, all tests of a pull request's subjects, and once a week
# `cargo verify --full` and a drawn journey.
name: Test

on:
  push:
    branches: ["**"]
  pull_request:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
    inputs:
      full:
        description: Run cargo verify --full
        type: boolean

permissions:
  contents: read

concurrency:
  group: test-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  verify:
    strategy:
      fail-fast: false
      matrix:
        # Only a real arm64 processor shows a missing memory barrier.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The scenarios make network namespaces, mounts and loop devices, and keep their data in /dev/shm.
      options: --privileged --init --shm-size=14g
    env:
      FULL: ${{ github.event_name == 'schedule' || inputs.full == true }}
    steps:
      - uses: actions/checkout@v6
        with:
          # The upgrade scenarios build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - if: env.FULL == 'false'
        run: .ci/run
      - if: env.FULL == 'true' || github.event_name == 'pull_request'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: github.event_name == 'pull_request'
        run: cargo verify --changed --for 5h
      # It stops before the job's limit, so that the summary and the logs are kept.
      - if: env.FULL == 'true'
        run: cargo verify --full --for 5h30m
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.runner }}
          path: target/logs

  journey:
    if: github.event_name == 'schedule' || inputs.full == true
    strategy:
      fail-fast: false
      matrix:
        variant: [plain, witness, peer, german]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size=14g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Prepare the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: >-
          cargo verify --full --pg 15 --parts scenarios --only journey_drawn_${{ matrix.variant }}
          --seed "$GITHUB_RUN_NUMBER"
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-journey-${{ matrix.variant }}
          path: target/logs
