#!/usr/bin/env bash
# Copies the workspace's version to the files that cannot refer to it: `make version`.
set -euo pipefail
cd "$(dirname "$0")/../.."
new=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
old=$(sed -n 's/^version: //p' deploy/helm/shoal/Chart.yaml)
sed -i "/^shoal-/ s/\"=[^\"]*\"/\"=$new\"/" Cargo.toml
git ls-files deploy/helm deploy/kubernetes docs/deploy.md src/http/openapi.json | xargs grep -lF "$old" |
  xargs sed -Ei "s/(ersion\"?: \"?|Tag: |shoal-cache:)${old//./\\.}\b/\1$new/"
cargo update --quiet --workspace
cargo update --quiet --workspace --manifest-path tests/fuzz/Cargo.toml
