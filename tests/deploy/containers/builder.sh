#!/usr/bin/env bash
# Creates the shoal-builder image, which builds deploy/Containerfile without registry access. It contains Debian, the host's Rust
# toolchain, and the crates in Cargo.lock. Needs root, debootstrap and Docker.
set -euo pipefail
cd "$(dirname "$0")/../../.."
root=$(mktemp -d)
trap 'rm -rf --one-file-system "$root"' EXIT
debootstrap --variant=minbase --include=g++,libc6-dev,make bookworm "$root" >"$root.log" || { cat "$root.log"; exit 1; }
rm -rf "$root.log" "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*
cargo fetch --locked
cargo_home=${CARGO_HOME:-$HOME/.cargo}
mkdir -p "$root/opt/rust" "$root$cargo_home"
cp -a "$(rustc --print sysroot)"/{bin,lib} "$root/opt/rust"
cp -a "$cargo_home/registry" "$root$cargo_home"
tar --create --directory "$root" . | docker import \
  --change 'ENV PATH=/opt/rust/bin:/usr/sbin:/usr/bin:/sbin:/bin CARGO_NET_OFFLINE=true' \
  --change "ENV CARGO_HOME=$cargo_home" - shoal-builder
