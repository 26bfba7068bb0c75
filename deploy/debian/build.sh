#!/usr/bin/env bash
# Packages target/dist/shoal as target/debian/shoal_VERSION_ARCHITECTURE.deb: `make deb`. Requires Debian's dpkg-dev.
#
# `make release` passes another directory, and a cross-compiled BINARY with its ARCHITECTURE, DEPENDS and license NOTICES.
# GENERATOR is then a binary that runs on this machine.
set -euo pipefail
cd "$(dirname "$0")/../.."
umask 022
shoal=${BINARY:-target/dist/shoal}
out=${1:-target/debian}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

"${GENERATOR:-$shoal}" generate "$work"
gzip --best --no-name "$work"/*.1
install -D "$shoal" "$root/usr/bin/shoal"
add() { install -D --mode=644 --target-directory="$root/$1" "${@:2}"; }
add etc/shoal deploy/shoal.toml
add usr/lib/systemd/system deploy/systemd/*.service
add usr/share/man/man1 "$work"/*.1.gz
add usr/share/fish/vendor_completions.d "$work/shoal.fish"
add usr/share/zsh/vendor-completions "$work/_shoal"
install -D --mode=644 "$work/shoal.bash" "$root/usr/share/bash-completion/completions/shoal"
install -D --mode=644 LICENSE "$root/usr/share/doc/shoal/copyright"
[ -z "${NOTICES:-}" ] || add usr/share/doc/shoal "$NOTICES"
install -D --target-directory="$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}

# dpkg-shlibdeps requires a source package control file, but an empty one is enough.
install -D /dev/null "$work/debian/control"
libraries=${DEPENDS:-$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/shoal")}
field() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml; }
size=$(du --summarize --apparent-size --block-size=1K "$root" | cut --fields=1)
echo /etc/shoal/shoal.toml >"$root/DEBIAN/conffiles"
cat >"$root/DEBIAN/control" <<END
Package: shoal
Version: $(field version)-1
Architecture: ${ARCHITECTURE:-$(dpkg --print-architecture)}
Maintainer: The authors of shoal <shoal@localhost>
Section: database
Priority: optional
Installed-Size: $size
Depends: ${libraries#shlibs:Depends=}
Description: $(field description)
 A small cluster of equal nodes that discover each other by gossip, partition
 keys on a hash ring and replicate them. Any node serves any key over HTTP and
 the Redis protocol.
END
mkdir -p "$out"
# Ubuntu defaults to zstd, which Debian 11 cannot read.
dpkg-deb -Zxz --root-owner-group --build "$root" "$out"
