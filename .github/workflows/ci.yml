# Runs the gate, .ci/run, for each pull request. See CONTRIBUTING.md.
name: ci

on:
  pull_request:
  push:
    branches: [main]

permissions: {contents: read}

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # Debian, with the version of Rust whose lints the code passes.
      image: rust:1.100.1-bookworm
      # The tests create namespaces and firewall rules.
      options: --privileged --init
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with: {micromamba-version: 2.9.0-0}
      - run: rustup component add clippy rustfmt
      - run: .ci/run
