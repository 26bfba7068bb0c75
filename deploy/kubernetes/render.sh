#!/usr/bin/env bash
# Renders the plain manifests from the Helm chart: `make manifests`. An optional argument sets the output directory.
set -euo pipefail
here=$(dirname "$0")
out=${1:-$here}

# With an existing Secret, no generated key can end up in the repository. Helm does not manage these objects, so its labels are removed.
render() {
  echo "# Generated from deploy/helm/shoal by \`make manifests\`. Do not edit."
  helm template shoal "$here/../helm/shoal" --skip-tests --set existingSecret=shoal "$@" |
    grep -vE '^# Source: |^ *(helm.sh/chart|app.kubernetes.io/managed-by): |^$'
}

mkdir -p "$out/base" "$out/monitored"
render >"$out/base/shoal.yaml"
render --set monitoring.enabled=true --show-only templates/monitoring.yaml >"$out/monitored/monitoring.yaml"
