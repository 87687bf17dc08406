# CONTRIBUTING.md lists the repository's variables and secrets that this workflow needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  QUORATE_SOURCE_URL: ${{ vars.QUORATE_SOURCE_URL }}
  QUORATE_BOOK_URL: ${{ vars.QUORATE_BOOK_URL }}
  QUORATE_REGISTRY: ${{ vars.QUORATE_REGISTRY }}
  QUORATE_MAINTAINER: ${{ vars.QUORATE_MAINTAINER }}

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # Links against the glibc of Debian 12, the base of the container images. Uses no cache.
    container: rust:1.100-bookworm
    env:
      QUORATE_REVISION: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: apt-get update && apt-get install -y --no-install-recommends dpkg-dev jq python3-venv default-jdk-headless libgoogle-gson-java
      - run: scripts/release --only clients,packages dist
      # The tests ran an unoptimised build without jemalloc.
      - run: dpkg --install dist/*.deb && quorate demo
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist
          if-no-files-found: error

  # Podman needs the runner itself, not a container.
  complete:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: packages
          path: dist
      - uses: mamba-org/setup-micromamba@v2
      - run: |
          micromamba create -y -p "$PWD/target/tools" -c conda-forge kubernetes-helm=4 mdbook mdbook-mermaid
          scripts/release --only images,chart,book dist
      - name: Start both images
        run: |
          podman run --rm --pull=never "$QUORATE_REGISTRY/quorate:${GITHUB_REF_NAME#v}" --version
          podman run --rm --pull=never "$QUORATE_REGISTRY/quorate-orderer:${GITHUB_REF_NAME#v}" orderer version
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book

  # The only job that can write to the repository or the registry. It runs no code of a dependency.
  publish:
    needs: [test, complete]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Log in to the registry
        run: |
          : "${REGISTRY_USER:?set this secret}" "${REGISTRY_PASSWORD:?set this secret}"
          podman login "${QUORATE_REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          helm registry login "${QUORATE_REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - run: scripts/release --publish dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  # The released alert rules link to the runbooks in the book.
  book:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: github-pages
    permissions:
      pages: write
      id-token: write
    steps:
      - uses: actions/deploy-pages@v4
