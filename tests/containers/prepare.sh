#!/usr/bin/env bash
# Makes what the tests of this directory take, without a container registry: the image shoal and the Debian package.
set -euo pipefail
cd "$(dirname "$0")/../.."

# A machine with a later systemd than the builder's.
machine() {
  root=$(mktemp -d)
  debootstrap --variant=minbase --include=systemd-sysv,dbus trixie "$root" >target/debootstrap.log || { cat target/debootstrap.log; exit 1; }
  tar --create --directory "$root" . | docker import - shoal-machine
  rm -rf --one-file-system "$root"
}

make deb
machine &
tests/containers/builder.sh
make image BUILDER=shoal-builder
wait $!
