name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      # tests/etcd/build needs the Go packages of Debian 12.
      image: rust:1.95-bookworm
      # One test mounts a tmpfs. The tests kill processes, and their orphans must be reaped.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: ./scripts/test --full
        env:
          FUZZ_SECONDS: 300
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ github.run_attempt }}
          path: |
            target/test-logs
            target/nextest/*/junit.xml
            fuzz/artifacts

  # Not part of CI: a new advisory would fail pull requests that have nothing to do with it.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo deny --locked check advisories
