#!/usr/bin/env bash
# Installs the cross compiler and the packaging tools into target/tools, unless they are there, and runs a command with them.
set -euo pipefail
here=$(dirname "$0")
tools=$(realpath --canonicalize-missing "$here/../../target/tools")
export PATH=$tools/bin:$PATH
if ! cat "$0" "$here"/*.txt | cmp --silent - "$tools/installed-by"; then
  hash micromamba 2>/dev/null || { echo "micromamba is needed to install the release tools from conda-forge" >&2; exit 1; }
  rm -rf "$tools"
  packages=(python=3.13 pip kubernetes-helm=4 actionlint=1.7 shellcheck cargo-deny=0.19.0)
  # Published releases are built on x86-64, for which each package is pinned by its hash.
  lock=$here/conda-$(uname -m).txt
  [ ! -e "$lock" ] || packages=(--file "$lock")
  micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge "${packages[@]}"
  pip install --quiet --root-user-action=ignore --require-hashes --requirement "$here/requirements.txt"
  cat "$0" "$here"/*.txt >"$tools/installed-by"
fi
exec "$@"
