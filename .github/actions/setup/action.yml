name: Set up
description: Prepares the rust container for scripts/test, which installs the Debian packages itself.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: rustup component add clippy rustfmt
      shell: bash
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest@0.9,cargo-deny@0.19
    - uses: Swatinem/rust-cache@v2
      with:
        save-if: ${{ github.ref == 'refs/heads/main' }}
