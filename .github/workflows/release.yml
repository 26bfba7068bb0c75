# Tests, builds and publishes a tag such as v0.1.0. docs/release.md lists the settings that this needs.
name: release

on:
  push:
    tags: ["v*"]
  # A rehearsal, which publishes nothing.
  workflow_dispatch:

# Each job asks for what it needs.
permissions: {}

defaults:
  run:
    shell: bash

env:
  # The version whose lints the code passes.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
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
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with: {micromamba-version: 2.9.0-0}
      - name: Install the tools
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile default
          deploy/release/tools.sh true
          ln -s "$PWD/target/tools/bin/cargo-deny" ~/.cargo/bin
          sudo apt-get update
          sudo apt-get install --yes redis-server haproxy nginx-light ccache faketime buildah skopeo qemu-user-static debootstrap debian-archive-keyring
      - run: make advisories lint
      # With CI=true, the tests that need root would fail instead of being listed as skipped.
      - run: CI=false make test
      - run: make lint-release check-macos release
      - run: sudo env "PATH=$PATH" make test-artifacts
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: release
          path: |
            target/artifacts
            target/notes.md

  # Signs a statement of which commit and workflow built each file.
  provenance:
    needs: build
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions: {id-token: write, attestations: write}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with: {name: release, path: target}
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with: {subject-path: "target/artifacts/*"}

  # One job for each destination, so that each has only its own credential, and one failure does not stop the others.
  github:
    needs: provenance
    runs-on: ubuntu-24.04
    environment: release
    permissions: {contents: write}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with: {name: release, path: target}
      - env: {GH_TOKEN: "${{ github.token }}", GH_REPO: "${{ github.repository }}"}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/artifacts/*

  registry:
    needs: provenance
    runs-on: ubuntu-24.04
    environment: release
    permissions: {packages: write}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with: {name: release, path: target}
      - env: {TOKEN: "${{ github.token }}", REGISTRY: "${{ vars.REGISTRY }}"}
        run: |
          : "${REGISTRY:?set the variable REGISTRY; see docs/release.md}"
          version=${GITHUB_REF_NAME#v}
          skopeo login --username "$GITHUB_ACTOR" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          skopeo copy --all "oci-archive:target/artifacts/shoal-cache-$version.oci.tar" "docker://$REGISTRY/shoal-cache:$version"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          helm push "target/artifacts/shoal-$version.tgz" "oci://$REGISTRY/charts"

  pypi:
    needs: provenance
    runs-on: ubuntu-24.04
    environment: release
    permissions: {id-token: write}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with: {name: release, path: target}
      - run: mkdir dist && cp target/artifacts/*.whl dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2

  crates:
    needs: provenance
    runs-on: ubuntu-24.04
    environment: release
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: {persist-credentials: false}
      - env: {CARGO_REGISTRY_TOKEN: "${{ secrets.CARGO_REGISTRY_TOKEN }}"}
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          cargo publish --locked --workspace --no-verify
