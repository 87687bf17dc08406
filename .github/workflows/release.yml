name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # Links against the glibc of Debian 12, the base of deploy/compose/Dockerfile. Uses no cache.
    container: rust:1.95-bookworm
    defaults:
      run:
        shell: bash
    env:
      QUORATE_REVISION: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          package="$(cargo pkgid --locked -p quorate-cli)"
          version="${package##*[#@]}"
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::tag $GITHUB_REF_NAME does not match version $version in Cargo.toml"
            exit 1
          fi
      - run: cargo build --release --locked --bin quorate
      # The tests ran an unoptimised build without jemalloc.
      - run: target/release/quorate demo
      - name: Create the archive and its checksum
        run: |
          name="quorate-${GITHUB_REF_NAME#v}-$(rustc --print host-tuple)"
          mkdir "$name" dist
          cp -r target/release/quorate LICENSE README.md deploy "$name"
          tar -czf "dist/$name.tar.gz" "$name"
          cd dist
          sha256sum "$name.tar.gz" >SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error

  # The only job that can write to the repository. It runs none of the project's code.
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
