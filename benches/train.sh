#!/usr/bin/env bash
# Trains a profile for profile-guided optimization (PGO), and prints its path: `make dist PGO=1`. See docs/release.md.
#
# Code that never runs here is optimized for size, so the load covers every command, HTTP, and changes of the cluster.
set -euo pipefail
cd "$(dirname "$0")/.."
# Standard output is for the path alone.
exec 3>&1 >&2
work=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2>/dev/null || true; flock "$work/running" true; rm -rf "$work"' EXIT

# Debian has haproxy in /usr/sbin. llvm-profdata must have the version of the compiler's LLVM, so the compiler's own comes first.
tools=$(rustc --print target-libdir)/../bin
export PATH=$tools:$PATH:/usr/sbin
hash redis-server redis-cli redis-benchmark haproxy || { echo "training needs the Debian packages redis-server and haproxy"; exit 1; }
[ -e "$tools/llvm-profdata" ] || rustup component add llvm-tools || hash llvm-profdata
ulimit -n 16384

# The target is part of the symbol names in a profile, so the build that uses it must name the target too.
host=$(rustc --print host-tuple)
RUSTFLAGS="${RUSTFLAGS:-} -Cprofile-generate" cargo build --locked --profile dist --target "$host" --target-dir target/pgo
cargo build --locked --profile test --package shoal-benches --no-default-features --bin redis
shoal=$PWD/target/pgo/$host/dist/shoal
bench=$PWD/target/debug/redis
export TEST_BINARY=$work/node LLVM_PROFILE_FILE=$work/%p.profraw CI=true

# A node writes its counters when it exits, but the benchmark kills it. So the benchmark gets only the node's parent.
printf '#!/bin/bash\nexec flock --shared %q setpriv --pdeathsig TERM %q "$@"\n' "$work/running" "$shoal" >"$TEST_BINARY"
chmod +x "$TEST_BINARY"

# The measurements mean nothing here, and neither does exit code 2, for an exceeded limit.
redis_load() { "$bench" "$@" || (($? == 2)); }

node() {
  "$shoal" node --listen "127.0.0.1:2800$1" --id "node$1" --join 127.0.0.1:28001 --max-memory 32MiB --repair-delay 1s \
    --cluster-secret-file "$work/secret" --log error &
}

http_load() { "$shoal" bench --node 127.0.0.1:28001 --reads 0.7 --duration 4s "$@"; }

(umask 077 && "$shoal" secret >"$work/secret")
# Fail now if llvm-profdata has the wrong version.
llvm-profdata merge --output "$work/merged" "$work"/*.profraw
for number in 1 2 3; do node $number; done
"$shoal" wait --node 127.0.0.1:28001 --healthy 3
http_load
http_load --value-size 20KiB --keys 3000
redis-benchmark -p 28001 -q -n 400000 -P 50 -r 10000000 SET key:__rand_int__ value EX 15
redis-cli -p 28001 --scan >/dev/null
node 4
"$shoal" wait --node 127.0.0.1:28004 --healthy 4
kill -9 $!
http_load
redis-cli -p 28001 FLUSHALL
http_load
jobs -pr | xargs kill
wait

redis_load commands --core --rounds 2
redis_load commands sweep collections publish --rounds 1
flock "$work/running" true

find "$work" -name "*.profraw" -empty -delete
llvm-profdata merge --output "$work/merged" "$work"/*.profraw
# Cargo rebuilds if the name changes.
profile=$PWD/target/pgo/$(cksum <"$work/merged" | cut -d' ' -f1).profdata
mv "$work/merged" "$profile"
echo "$profile" >&3
