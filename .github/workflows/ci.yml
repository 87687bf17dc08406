name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      # The tests kill processes, and their orphans must be reaped.
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo deny --locked check licenses bans sources
      - run: ./scripts/lint
      - run: ./scripts/test
      # The same features and profile as scripts/test, to reuse its build.
      - run: cargo doc --locked --no-default-features --profile test --no-deps
        env:
          RUSTDOCFLAGS: -D warnings
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ github.run_attempt }}
          path: |
            target/test-logs
            target/nextest/*/junit.xml

  scripts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker://rhysd/actionlint:1.7.12
      - run: |
          grep -ls '^#!.*bash' scripts/* | xargs shellcheck --severity=warning .ci/run tests/etcd/build \
            deploy/debian/p* deploy/helm/quorate/scripts/* clients/java/build
