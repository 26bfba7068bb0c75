#!/usr/bin/env bash
# Creates the images shoal-debian:bookworm and shoal-debian:trixie without a registry, unless they exist: minimal systems with systemd.
# Needs root, debootstrap and Docker.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
for release in bookworm trixie; do
  docker image inspect "shoal-debian:$release" >/dev/null 2>&1 && continue
  root=$work/$release
  debootstrap --variant=minbase --include=systemd-sysv,dbus "$release" "$root" >"$work/log" || { cat "$work/log"; exit 1; }
  rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*
  tar --create --directory "$root" . | docker import - "shoal-debian:$release"
done
