#!/bin/sh
# Prints the flags for profile-guided optimization of the target $1, or nothing if there is no profile for this compiler.
# A function that has changed since `make pgo` is optimized as usual.
set -eu
cd "$(dirname "$0")/../.."
packed=benches/pgo/$(rustc --version | cut -d' ' -f2)-$1.profdata.gz
if [ ! -e "$packed" ]; then
  echo "no profile $packed; building without profile-guided optimization (see docs/release.md)" >&2
  exit
fi
# Cargo rebuilds if the name changes.
profile=$PWD/target/pgo/$(cksum <"$packed" | cut -d' ' -f1).profdata
if [ ! -e "$profile" ]; then
  mkdir -p target/pgo
  gzip -dc "$packed" >"$profile.$$"
  mv "$profile.$$" "$profile"
fi
# LLVM's defaults inline so much that the image exceeds its size limit.
echo "-Cprofile-use=$profile -Cllvm-args=-hot-callsite-threshold=500 -Cllvm-args=-profile-summary-cutoff-cold=999990"
