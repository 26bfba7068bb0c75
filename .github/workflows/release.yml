# Tests, builds and publishes a tag such as v0.1.0. docs/release.md lists the settings that this needs.
name: release

on:
  push:
    tags: ["v*"]
  # A rehearsal, which publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  # The version whose lints the code passes.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - name: Check the tag, and extract its release notes
        if: github.event_name == 'push'
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -E "^## ${GITHUB_REF_NAME#v} - [0-9]{4}-" CHANGELOG.md
          mkdir target
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md |
            sed "s|](docs/|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/|g" >target/notes.md
          test -s target/notes.md
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the tools
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile default
          micromamba create --yes --prefix "$RUNNER_TEMP/deny" --channel conda-forge cargo-deny=0.19.0
          echo "$RUNNER_TEMP/deny/bin" >>"$GITHUB_PATH"
          sudo apt-get update
          sudo apt-get install --yes redis-server haproxy nginx-light ccache faketime buildah skopeo qemu-user-static debootstrap debian-archive-keyring
      # With CI=true, the tests that need root would fail instead of being listed as skipped.
      - run: CI=false make test
      - run: make lint-release check-macos release
      - run: sudo env "PATH=$PATH" make test-artifacts
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/artifacts
            target/notes.md

  publish:
    needs: build
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    environment: release
    permissions: {contents: write, packages: write, id-token: write}
    # One job for each destination, so that one failure does not stop the others.
    strategy:
      fail-fast: false
      matrix:
        destination: [github, registry, pypi, crates]
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v4
        with: {name: release, path: target}
      - if: matrix.destination == 'github'
        env: {GH_TOKEN: "${{ github.token }}"}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/artifacts/*
      - if: matrix.destination == 'registry'
        env: {TOKEN: "${{ github.token }}", REGISTRY: "${{ vars.REGISTRY }}"}
        run: |
          : "${REGISTRY:?set the variable REGISTRY; see docs/release.md}"
          version=${GITHUB_REF_NAME#v}
          skopeo login --username "$GITHUB_ACTOR" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          skopeo copy --all "oci-archive:target/artifacts/shoal-cache-$version.oci.tar" "docker://$REGISTRY/shoal-cache:$version"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          helm push "target/artifacts/shoal-$version.tgz" "oci://$REGISTRY/charts"
      - if: matrix.destination == 'pypi'
        run: mkdir dist && cp target/artifacts/*.whl dist
      - if: matrix.destination == 'pypi'
        uses: pypa/gh-action-pypi-publish@release/v1
      - if: matrix.destination == 'crates'
        env: {CARGO_REGISTRY_TOKEN: "${{ secrets.CARGO_REGISTRY_TOKEN }}"}
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          cargo publish --locked --workspace --no-verify
