#!/usr/bin/env bash
# Installs the cross compiler and the packaging tools into target/tools, unless they are there, and runs a command with them.
set -euo pipefail
tools=$(realpath --canonicalize-missing "$(dirname "$0")/../../target/tools")
export PATH=$tools/bin:$PATH
if ! cmp --silent "$0" "$tools/installed-by"; then
  hash micromamba 2>/dev/null || { echo "micromamba is needed to install the release tools from conda-forge" >&2; exit 1; }
  rm -rf "$tools"
  micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge \
    python=3.13 pip kubernetes-helm=4 actionlint=1.7 shellcheck
  pip install --quiet --root-user-action=ignore cargo-zigbuild==0.24.1 ziglang==0.15.2 wheel==0.48.0
  cp "$0" "$tools/installed-by"
fi
exec "$@"
