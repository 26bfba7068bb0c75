#!/usr/bin/env bash
# Tests the files in target/artifacts on an x86-64 machine: `make test-artifacts`.
#
# Invariant: each is installed in a new container that has no network and no compiler.
set -euo pipefail
cd "$(dirname "$0")/../../.."
artifacts=$PWD/target/artifacts
system=shoal-debian:clean
image=shoal-cache:artifact
work=$(mktemp -d)
trap 'docker rm --force "shoal-artifact-$$" >/dev/null 2>&1; rm -rf --one-file-system "$work"' EXIT

create_system() {
  docker image inspect $system >/dev/null 2>&1 && return
  debootstrap --variant=minbase --include=curl,redis-tools,python3-venv bookworm "$work/root" >"$work/log" || { cat "$work/log"; exit 1; }
  tar --create --directory "$work/root" . | docker import - $system
}

# clean NAME SCRIPT [DOCKER OPTIONS]
clean() {
  echo "== $1"
  docker run --rm --network "${network:-none}" --volume "$artifacts:/artifacts:ro" --volume "$PWD/README.md:/README.md:ro" \
    --volume "$PWD/tests/deploy/artifacts:/tests:ro" "${@:3}" $system timeout 300 bash -euo pipefail -c "$2"
}

(cd "$artifacts" && sha256sum --check --quiet SHA256SUMS)
create_system
for archive in "$artifacts"/*-linux.tar.gz; do tar --extract --file "$archive" --directory "$work"; done
newest=$(readelf --version-info "$work"/shoal-*/shoal | grep -o 'GLIBC_[0-9.]*' | cat - <(echo GLIBC_2.28) | sort -V | tail -1)
[ "$newest" = GLIBC_2.28 ] || { echo "a binary needs $newest" >&2; exit 1; }
checksum=$(cat "$work"/shoal-*-x86_64-linux/shoal | sha256sum)
demo="[ \"\$(sha256sum <\"\$(command -v shoal)\")\" = '$checksum' ]; shoal --version; shoal demo >/dev/null & python3 /tests/readme.py"
unpack='tar -xf /artifacts/*-x86_64-linux.tar.gz; install shoal-*-x86_64-linux/shoal /usr/local/bin'

clean archive "$unpack; ls shoal-*/{man/shoal-node.1,completions/shoal.bash}; $demo"
clean "Debian package" "apt-get install --yes --quiet=2 /artifacts/*_amd64.deb >/dev/null; $demo"
clean wheel "python3 -m venv /venv; PATH=/venv/bin:\$PATH; time { pip install --quiet --no-index /artifacts/*_x86_64.whl; $demo; }; python /tests/fixture.py"
clean "wheel in a directory" "python3 -m venv /venv; /venv/bin/pip install --quiet --no-index --target /opt/lib /artifacts/*_x86_64.whl
  PYTHONPATH=/opt/lib python3 /tests/fixture.py"

skopeo copy --quiet "oci-archive:$(echo "$artifacts"/*.oci.tar)" "docker-archive:$work/image.tar:$image"
docker load --quiet --input "$work/image.tar"
docker run --detach --name "shoal-artifact-$$" --network none --read-only $image demo --logs >/dev/null
[ "$(docker cp "shoal-artifact-$$:/shoal" - | tar --extract --to-stdout | sha256sum)" = "$checksum" ]
network=container:shoal-artifact-$$ clean "image of $(docker inspect --format '{{.Size}}' $image) bytes" "python3 /tests/readme.py"

if compgen -G "$artifacts/*-aarch64-linux.tar.gz" >/dev/null; then
  # node2 runs the arm64 image's binary with that image's libraries.
  skopeo --override-arch arm64 copy --quiet "oci-archive:$(echo "$artifacts"/*.oci.tar)" "dir:$work/arm64"
  find "$work/arm64" -size +1M -exec tar --extract --directory "$work/arm64" --file {} \; -quit
  grep -q "GLIBC $(sed -n 's/^Version: //p' "$work/arm64/var/lib/dpkg/status.d/libc6"))" "$work/arm64/lib/libc.so.6"
  cmp "$work/arm64/shoal" "$work"/shoal-*-aarch64-linux/shoal
  clean "arm64 between two x86-64 nodes" "$unpack; export SHOAL_CLUSTER_SECRET=\$(shoal secret) SHOAL_LOG=error SHOAL_DETECTION=relaxed
    shoal node --id node1 &
    /qemu -L /arm64 /arm64/shoal node --id node2 --listen 127.0.0.1:8002 --join 127.0.0.1:8001 &
    shoal node --id node3 --listen 127.0.0.1:8003 --join 127.0.0.1:8002 &
    python3 /tests/readme.py" --volume "$work/arm64:/arm64:ro" --volume "$(realpath "$(command -v qemu-aarch64-static)"):/qemu:ro"
else
  echo "== arm64 is not tested, because ARCHS has omitted it"
fi

echo "== chart"
DOCKER_IMAGE=$image tests/deploy/kubernetes/cluster.sh with bash -euc \
  "helm install shoal $artifacts/shoal-*.tgz --set resources.requests.cpu=10m --wait >/dev/null; helm test shoal; kubectl exec shoal-0 -- /shoal nodes"
