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
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    container:
      # tests/etcd/build needs the Go packages of Debian 12.
      image: rust:1.100-bookworm
      # One test mounts a tmpfs. The tests kill processes, and their orphans must be reaped.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # For RabbitMQ, Helm and Kubernetes.
      - uses: mamba-org/setup-micromamba@v2
      - run: ./scripts/test --full --shard ${{ matrix.shard }}/${{ strategy.job-total }}
        env:
          FUZZ_SECONDS: 120
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ matrix.shard }}-${{ github.run_attempt }}
          path: |
            target/test-logs
            target/nextest/*/junit.xml
            fuzz/artifacts

  # Not in a shard, because it compiles the workspace a second time.
  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: ./scripts/test-upgrade
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-upgrade-${{ github.run_attempt }}
          path: target/test-logs

  # Not in a shard, because the Dockerfile makes an optimised build.
  dockerfile:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: ./scripts/prepare full
      - run: cargo build --locked --package quorate-cli --package quorate-devtools --bin quorate --bin quorate-dev
      - run: ./scripts/test-packages --compile

  postgres:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: ./scripts/test-postgres
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-postgres-${{ github.run_attempt }}
          path: target/test-logs

  # Not part of CI: a new advisory would fail pull requests that have nothing to do with it.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo deny --locked check advisories
