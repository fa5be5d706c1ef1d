# Runs `.ci/run` for each change, and every test each night. See "Setup and checks" in CONTRIBUTING.md.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The servers' configurations are written for Debian 12, and some tests create network namespaces.
    container:
      image: python:3.14-bookworm
      options: --init --privileged --shm-size 2g
    env:
      RUNS_ALL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false, fetch-depth: 0} # A test upgrades from the previous release.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - if: env.RUNS_ALL != 'true'
        run: bash .ci/run
      - if: env.RUNS_ALL == 'true'
        uses: actions/setup-go@v6
        with: {go-version: "1.27", cache: false}
      - if: env.RUNS_ALL == 'true'
        run: make test-servers && make test-all ARGS=--rerun-alone
