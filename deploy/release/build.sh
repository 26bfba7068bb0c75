#!/usr/bin/env bash
# Builds everything that people install into target/artifacts: `make release`. See docs/release.md.
#
# Invariant: the archive, Debian package, wheel and image of an architecture contain the same binary.
set -euo pipefail
cd "$(dirname "$0")/../.."
umask 022

glibc=2.28
# The Debian release whose glibc is in the image.
debian=12 suite=bookworm
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
# Rust's name of each architecture, and that of Debian and OCI.
declare -A aliases=([x86_64]=amd64 [aarch64]=arm64)
read -ra architectures <<<"${ARCHS:-x86_64 aarch64}"
field() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml; }
version=$(field version)
commit=$(git rev-parse HEAD)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
out=$work/artifacts

fail() { echo "make release: $*" >&2; exit 1; }
binary() { echo "target/$1-unknown-linux-gnu/dist/shoal"; }
images() { buildah --root "$work/images" --runroot "$work/run" --storage-driver vfs "$@"; }

check_prerequisites() {
  [ -z "$(git status --porcelain)" ] || fail "the working tree has uncommitted changes"
  hash rustup buildah dpkg-deb readelf || fail "install rustup and the Debian packages buildah and binutils"
  [ -e $keyring ] || fail "install the Debian package debian-archive-keyring"
  [[ " ${architectures[*]} " == *" $(uname -m) "* ]] || fail "ARCHS must include $(uname -m), whose binary generates the man pages"
  for arch in "${architectures[@]}"; do
    [ -n "${aliases[$arch]:-}" ] || fail "unknown architecture $arch in ARCHS; use x86_64, aarch64 or both"
  done
}

# Unpacks Debian's current glibc. The packages for cross compilers would be simpler, but get no security updates.
fetch_glibc() {
  local state=$work/apt-$1
  local apt=(apt-get --quiet=2 -o "APT::Architecture=${aliases[$1]}" -o "APT::Architectures=${aliases[$1]}" -o "APT::Sandbox::User=$(id -un)"
    -o "Dir::State=$state" -o Dir::State::Status=/dev/null -o "Dir::Cache=$state" -o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=-)
  mkdir -p "$state/lists/partial"
  printf "deb [signed-by=$keyring] http://deb.debian.org/%s main\n" "debian $suite" "debian-security $suite-security" >"$state/sources.list"
  (cd "$state" && "${apt[@]}" --error-on=any update && "${apt[@]}" download libc6)
  dpkg-deb --raw-extract "$state"/libc6_*.deb "$work/glibc-$1"
}

compile() {
  rustup target add "$1-unknown-linux-gnu"
  local flags=${RUSTFLAGS:-} profile
  # Training runs the binary, so only this machine's architecture gets a profile.
  if [ "$1" = "$(uname -m)" ]; then
    profile=$(benches/train.sh)
    flags+=" -Cprofile-use=$profile"
    gzip --no-name <"$profile" >"$out/shoal-$version-$1.profdata.gz"
  fi
  # jemalloc aborts if the kernel's pages are larger than those it was built for, and arm64 kernels use up to 64 KiB.
  # The profile covers no C code, and Zig's older LLVM may not read it.
  RUSTFLAGS=$flags CFLAGS="-g0 -fno-profile-use" CXXFLAGS=-fno-profile-use \
    AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16 cargo zigbuild --locked --profile dist --target "$1-unknown-linux-gnu.$glibc"
}

# Collects the files that all architectures share.
documents() {
  mkdir -p "$work"/shared/{man,completions}
  "$(binary "$(uname -m)")" generate "$work/shared/completions"
  mv "$work"/shared/completions/*.1 "$work/shared/man"
  cp LICENSE README.md CHANGELOG.md "$work/shared"
  python3 -B deploy/release/dependencies.py "$out/shoal-cache-$version.cdx.json" "$work/shared/THIRD-PARTY-LICENSES"
}

archive() {
  local name=shoal-$version-$1-linux
  cp -r "$work/shared" "$work/$name"
  cp "$(binary "$1")" "$work/$name"
  tar --create --gzip --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" --file "$out/$name.tar.gz" --directory "$work" "$name"
}

debian_package() {
  BINARY=$(binary "$1") GENERATOR=$(binary "$(uname -m)") ARCHITECTURE=${aliases[$1]} DEPENDS="libc6 (>= $glibc)" \
    NOTICES=$work/shared/THIRD-PARTY-LICENSES deploy/debian/build.sh "$out"
}

python_wheel() {
  local root=$work/wheel-$1
  local name=$root/shoal_cache-$version
  install -D "$(binary "$1")" "$name.data/scripts/shoal"
  install --mode=644 deploy/python/shoal_cache.py "$root"
  install -D --mode=644 --target-directory="$name.dist-info/licenses" "$work"/shared/*LICENSE*
  printf '%s\n' "Wheel-Version: 1.0" "Generator: shoal" "Root-Is-Purelib: false" "Tag: py3-none-manylinux_${glibc/./_}_$1" >"$name.dist-info/WHEEL"
  printf '%s\n' "Metadata-Version: 2.1" "Name: shoal-cache" "Version: $version" "Summary: $(field description)" "License: $(field license)" \
    "Requires-Python: >=3.8" "Description-Content-Type: text/markdown" "" | cat - deploy/python/README.md >"$name.dist-info/METADATA"
  wheel pack --dest-dir "$out" "$root"
}

# Replaces the Containerfile's build stage by a directory, so that nothing has to run on the other architecture.
image() {
  local stage=$work/stage-$1 libraries=$work/glibc-$1/lib/$1-linux-gnu loader library
  install -D "$(binary "$1")" "$stage/image/shoal"
  loader=$(readelf --program-headers "$(binary "$1")" | sed -n 's/.*interpreter: \(.*\)]/\1/p')
  install -D "$libraries/${loader##*/}" "$stage/image$loader"
  for library in $(readelf --dynamic "$(binary "$1")" | sed -n 's/.*NEEDED.*\[\(lib.*\)]/\1/p'); do
    install -D "$libraries/$library" "$stage/image/lib/$library"
  done
  install -D --mode=644 --target-directory="$stage/image/licenses" "$work"/shared/*LICENSE*
  install --mode=644 "$work/glibc-$1/usr/share/doc/libc6/copyright" "$stage/image/licenses/glibc"
  # Vulnerability scanners find the version and the distribution in these files, as in distroless images.
  install -D --mode=644 "$work/glibc-$1/DEBIAN/control" "$stage/image/var/lib/dpkg/status.d/libc6"
  install -D --mode=644 <(printf '%s\n' ID=debian "VERSION_ID=$debian") "$stage/image/etc/os-release"
  echo "$debian" >"$stage/image/etc/debian_version"
  mkdir -p "$stage/volume/run/shoal" "$stage/volume/data"
  sed -n '/^FROM scratch/,$ { s/--from=build //; p }' deploy/Containerfile >"$stage/Containerfile"
  images build --quiet --isolation chroot --platform "linux/${aliases[$1]}" --manifest shoal-cache --timestamp "$SOURCE_DATE_EPOCH" \
    --build-arg "VERSION=$version" --build-arg "REVISION=$commit" "$stage"
}

# Cargo builds each crate from its archive, against the archives of the others.
crates() {
  rm -f target/crates/package/*.crate
  CARGO_PROFILE_DEV_DEBUG=false cargo package --locked --target-dir target/crates \
    --workspace --exclude shoal-kit --exclude shoal-replication-tests --exclude shoal-benches
  cp target/crates/package/*.crate "$out"
}

check_prerequisites
mkdir "$out"
for step in fetch_glibc compile; do
  for arch in "${architectures[@]}"; do "$step" "$arch"; done
done
crates
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
documents
for arch in "${architectures[@]}"; do
  for package in archive debian_package python_wheel image; do "$package" "$arch"; done
done
images manifest push --quiet --all --format oci shoal-cache "oci-archive:$out/shoal-cache-$version.oci.tar:shoal-cache:$version"
helm package deploy/helm/shoal --destination "$out"
(cd "$out" && sha256sum -- * >"$work/SHA256SUMS" && mv "$work/SHA256SUMS" .)
rm -rf target/artifacts
mv "$out" target/artifacts
ls -l target/artifacts
