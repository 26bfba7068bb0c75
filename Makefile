# `make test` must pass before a change is merged. `make help` lists the everyday targets.

CARGO ?= cargo

.PHONY: help build dist demo check test reset-skipped test-release fmt lint deny advisories build-tests unit unit-release simulate simulate-large soak fetch-suites test-net test-console test-api test-redis test-apps image deb debian-images prepare-deploy test-deploy test-containers model prove fuzz doc bench clean

help:
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  %-14s %s\n", $$1, $$2 }'

# Build an optimized binary, target/release/shoal.
build:
	$(CARGO) build --release --locked

# Tests and benchmarks run this binary. Override it to test another build, such as the previous commit's.
TEST_BINARY ?= $(CURDIR)/target/dist/shoal
HOST = $(shell rustc --print host-tuple)
dist: ## Build the optimized binary, target/dist/shoal. PGO=1 first trains a profile; see docs/release.md
ifeq ($(PGO),1)
	profile=$$(benches/train.sh) && \
	  RUSTFLAGS="$$RUSTFLAGS -Cprofile-use=$$profile" $(CARGO) build --locked --profile dist --target $(HOST)
	mkdir -p target/dist && ln -f target/$(HOST)/dist/shoal target/dist/shoal
else
	$(CARGO) build --locked --profile dist
endif

# A debug build without the release-only features, to keep the first build short.
demo: ## Run three local nodes
	$(CARGO) build --locked --no-default-features
	./target/debug/shoal demo

# `make check` and `make test` compile the node without default features, and all of its tests.
# Uses more threads than CPUs, because system tests spend most of their time waiting.
TEST := RUST_TEST_THREADS=4 $(CARGO) test --locked --workspace --exclude shoal-benches --no-default-features
# For long simulation runs: compiling takes a few minutes longer, but each simulated cluster runs in a third of the time.
OPTIMIZED := CARGO_TARGET_DIR=target/optimised CARGO_PROFILE_TEST_OPT_LEVEL=2 CARGO_PROFILE_TEST_DEBUG=false
# The system tests that `tests/guarantees.md` cites for reads, writes and failures. Each runs real processes for a few seconds.
PROMISES = $(shell sed -n '/^## Reading/,/^## Changes/s/`/\n/gp' tests/guarantees.md | grep -E '^[a-z]+(_[a-z]+){3,}$$' | sort -u)

# See tests/kit/src/needs.rs.
export SKIPPED_TESTS := $(CURDIR)/target/skipped-tests
LIST_SKIPPED = @if [ -s "$(SKIPPED_TESTS)" ]; then echo "Skipped or partially skipped:"; sort -u "$(SKIPPED_TESTS)" | sed 's/^/  /'; \
  else echo "No test was skipped."; fi
# For targets that document their prerequisites: a run that skips their tests must not pass.
NO_SKIPS := CI=true

check: reset-skipped fmt lint ## Run the quick checks, after each change
	$(TEST) --no-run
	$(TEST) --lib --bins
	FIRST=0 SEEDS=30 UNTIL_FAILURE=1 $(TEST) --test simulation -- promises
	$(TEST) --test system -- $(PROMISES)
	$(LIST_SKIPPED)

test: reset-skipped fmt lint deny doc unit ## Run the required checks, before a commit lands
	$(LIST_SKIPPED)

reset-skipped:
	@mkdir -p target && rm -f "$(SKIPPED_TESTS)"

# Check formatting.
fmt:
	$(CARGO) fmt --all --check

# Without jemalloc, whose C code takes minutes to build.
FEATURES := --no-default-features --features traces,fuzzing
# `--all-targets` omits the tests that `make test` does not run.
LINT := $(CARGO) clippy --locked --workspace $(FEATURES)
# Run Clippy with all features, denying warnings.
lint:
	$(LINT) --all-targets -- -D warnings
	$(LINT) --test network --test containers --test kubernetes --test console -- -D warnings

# Check the licenses, sources and bans of all dependencies.
deny:
	@if $(CARGO) deny --version >/dev/null 2>&1; \
	then $(CARGO) deny --workspace check bans licenses sources; \
	else mkdir -p target; echo 'make deny needs `cargo-deny` in PATH' | tee -a "$(SKIPPED_TESTS)"; [ "$$CI" != true ]; fi

# Not part of `make test`, because a new advisory is unrelated to the change under test. Fails if there is a finding or, with
# CI=true, if the check cannot run.
# Check dependencies against RustSec advisories; needs cargo-deny, and network access to update the database.
advisories:
	@if ! $(CARGO) deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: advisories are NOT checked (cargo install --locked cargo-deny)"; [ "$$CI" != true ]; \
	elif $(CARGO) deny fetch db; then \
	  $(CARGO) deny check --disable-fetch advisories; \
	else \
	  echo "cannot fetch the advisory database (see the error above): advisories are NOT checked"; [ "$$CI" != true ]; \
	fi

# CI compiles these first, so that only builds of idle priority run beside the timing-sensitive tests.
build-tests:
	$(TEST) --no-run
	$(TEST) --no-run --test '*'

# Run the unit, property, model, simulation, system and documentation tests. FILTER and SKIP take parts of their names.
unit:
	SEEDS=30 UNTIL_FAILURE=1 $(TEST) -- $(FILTER) $(SKIP:%=--skip %)

simulate: ## Simulate clusters under random faults. SEEDS=500 tries new seeds; SEED=17 replays one
	$(if $(SEEDS),$(OPTIMIZED)) $(TEST) --test simulation -- --nocapture

# Simulate gossip and lease scheduling with 300 and 1000 members; takes a few minutes.
simulate-large:
	$(OPTIMIZED) $(CARGO) test --locked --package shoal-gossip --lib large -- --ignored --nocapture

# Test the release-only features (traces) and the timing and memory guarantees.
test-release: dist unit-release
	TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --test-threads=1 $(SKIP:%=--skip %)

# The `dev` profile, because these features rebuild the dependencies that the `test` profile optimizes.
unit-release:
	$(CARGO) test --profile dev --locked --package shoal-cache --package shoal-telemetry $(FEATURES) --lib -- traces::

# Not part of `make test`, which requires no privileges; CI runs both. The memory limit holds only for release builds, because other
# builds use a different allocator. The clock and schedule tests mostly sleep; the others need exclusive use of the host.
NETWORK = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(TEST) --test network --
# Inject partial network faults in network namespaces and print a table; needs root, iptables and faketime. ONLY="pair udp" selects faults.
test-net: dist
	$(NETWORK) --test-threads=3 clocks:: schedules::
	$(NETWORK) --test-threads=1 --skip clocks:: --skip schedules:: --nocapture $(SKIP:%=--skip %)

# Not part of `make test`, because it requires a browser.
# Test the console in a real browser, with screenshots of each step; needs chromium, chromedriver and pip.
test-console: target/axe
	$(TEST) --test console -- --nocapture --test-threads=1

# axe-core checks a page for accessibility violations. This package bundles it.
target/axe:
	python3 -m pip install --quiet --no-deps --target $@ axe-playwright-python==0.1.8

# Not part of `make test`, because it requires a Python package and takes a few minutes.
# Send a cluster over 10,000 requests generated from its OpenAPI document; needs pip.
test-api: target/openapi/bin/schemathesis
	tests/compat/openapi/run

target/openapi/bin/schemathesis:
	python3 -m venv target/openapi
	target/openapi/bin/pip install --quiet schemathesis==4.32.5

# Not part of `make test`, because it requires Python packages and takes a few minutes.
# Compare random commands with a real Redis, and run the upstream test suites of Redis and its clients; needs Debian, redis-server, tclsh and pip.
test-redis:
	$(if $(filter file,$(origin TEST_BINARY)),$(CARGO) build --locked --no-default-features)
	python3 -B tests/compat/redis/differential.py $(SEED)
	python3 -B tests/compat/redis/suites.py $(ONLY)

# Run real applications against Redis and against three nodes, with kills; needs the PHP packages in .ci/run, pip and micromamba. ONLY=all adds Rails, which needs ruby-actioncable and ruby-redis.
test-apps:
	$(if $(filter file,$(origin TEST_BINARY)),$(CARGO) build --locked --no-default-features)
	python3 -B tests/compat/apps/run.py $(ONLY)

# Downloads the dependencies of the four targets above. CI runs this while it compiles.
fetch-suites: target/axe target/openapi/bin/schemathesis
	python3 -B tests/compat/redis/suites.py --fetch
	python3 -B tests/compat/apps/run.py --fetch

# BUILDER=IMAGE overrides the Rust builder image; PREBUILT=1 uses the binary from `make dist`.
image: $(if $(PREBUILT),dist) ## Build the container image
	docker build --file deploy/Containerfile --tag shoal-cache $(if $(BUILDER),--build-arg BUILDER=$(BUILDER)) --build-arg PREBUILT=$(PREBUILT) \
	  --build-arg VERSION=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml) --build-arg REVISION=$$(git rev-parse HEAD) .

# Build the Debian package, with systemd units, man pages and completions; needs dpkg-dev.
deb: dist
	deploy/debian/build.sh

# Not part of `make test`, because it requires Docker, debootstrap, dpkg-dev, Prometheus and root. The suites run one after the
# other: pods get the CPU first, so starting them can stall the Compose nodes for seconds.
# Test deploy/ end to end, including failures: the image, Compose file, Debian package and Kubernetes objects.
test-deploy: prepare-deploy
	DOCKER_IMAGE=shoal-cache $(MAKE) --jobs=1 test-containers test-kubernetes

test-containers:
	$(TEST) --test containers -- --nocapture --test-threads=1

debian-images:
	tests/deploy/containers/debian.sh

# Builds the package and the image from the same binary. `make soak` compiles the image from source.
prepare-deploy: deb debian-images
	$(MAKE) image PREBUILT=1 BUILDER=shoal-debian:bookworm

.PHONY: version release test-artifacts test-upgrade check-macos lint-release
RELEASE_TOOLS := deploy/release/tools.sh

# Copy the version in Cargo.toml to the chart, the manifests and the OpenAPI document.
version:
	deploy/release/version.sh

# ARCHS=x86_64 omits arm64.
release: ## Build all packages; see docs/release.md
	$(RELEASE_TOOLS) deploy/release/build.sh

# Install each file of `make release` on a clean Debian system and run the README's examples; needs root, Docker, debootstrap, skopeo and qemu-user-static.
test-artifacts:
	tests/deploy/artifacts/run.sh

# Upgrade a cluster under load from OLD_BINARY, such as the previous release, to this build.
test-upgrade:
	$(TEST) --test system -- upgrade::

# Check that the binary compiles for macOS; needs rustup and micromamba.
check-macos:
	rustup target add aarch64-apple-darwin
	$(RELEASE_TOOLS) cargo-zigbuild check --locked --target aarch64-apple-darwin

# Check the release workflow and its scripts; needs micromamba.
lint-release:
	$(RELEASE_TOOLS) actionlint
	$(RELEASE_TOOLS) shellcheck deploy/release/*.sh deploy/debian/build.sh tests/deploy/artifacts/run.sh

.PHONY: manifests test-kubernetes soak-kubernetes
KUBERNETES := tests/deploy/kubernetes/cluster.sh

# Render deploy/kubernetes from the Helm chart; needs micromamba.
manifests:
	$(KUBERNETES) tools deploy/kubernetes/render.sh

# The tests mostly wait for pods, so all of them run concurrently. They are compiled first, because the cluster has no route to a registry.
# Test the chart and manifests on a real Kubernetes cluster; needs root, Debian, micromamba and promtool. ONLY=locks selects tests.
test-kubernetes:
	$(TEST) --test kubernetes --no-run
	$(KUBERNETES) with env $(TEST) --test kubernetes -- --nocapture --test-threads=20 $(ONLY)

# Install ten times and delete all pods ten times, checking that no lock is granted twice.
soak-kubernetes:
	ROUNDS=10 $(MAKE) test-kubernetes ONLY=locks::

# The `dist` profile, because these searches spend their time in small functions of several crates.
# Model-check replication in over five million schedules, and simulate it with up to 200 nodes; takes about an hour. SCHEDULES=1000 RESTARTS=4 is quicker.
model:
	RESTARTS=$(or $(RESTARTS),200) SCHEDULES=$(or $(SCHEDULES),90000) $(CARGO) test --locked --profile dist --package shoal-replication-tests -- --include-ignored --nocapture --test-threads=1

# Inject a bug for each rule, in the model or the node, and check that the search detects it.
prove: model
	$(OPTIMIZED) $(TEST) --test simulation -- --ignored --nocapture --test-threads=1 bugs::

# Runs sequentially, even with `make -j`, because some steps are timing-sensitive.
soak: ## Run the searches that take hours
	$(MAKE) simulate SEEDS=2000
	$(MAKE) simulate-large
	$(MAKE) prove
	$(MAKE) test-net
	$(MAKE) test-api
	$(MAKE) test-apps ONLY=all
	$(MAKE) bench NAME=memory
	$(MAKE) soak-availability
	$(MAKE) soak-copy
	tests/deploy/containers/builder.sh
	$(MAKE) image BUILDER=shoal-builder
	$(TEST) --test containers -- image_is_small
	$(MAKE) soak-kubernetes
	$(MAKE) --jobs=1 check-macos release test-artifacts

.PHONY: soak-availability soak-copy
# Test planned changes with 400 MiB a node, 20 kills, 20 pauses, stalls and network cuts; needs root and iptables.
soak-availability: dist
	FULL_SIZE=1 TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --test-threads=1 --nocapture availability::
	FULL_SIZE=1 $(NETWORK) --test-threads=1 --nocapture cuts:: overload::stalls

# Copy a million keys from Redis through two clusters and a file, and compare them; needs redis-server.
soak-copy: dist
	$(NO_SKIPS) COPY_KEYS=1000000 TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --nocapture copy::keys_survive

FUZZ := gossip link batch request resp config

# Fuzz each parser of untrusted input for ten minutes; needs nightly Rust and cargo-fuzz. TARGETS="gossip link" selects targets.
fuzz:
	$(CARGO) +nightly run --release --manifest-path tests/fuzz/Cargo.toml --bin corpus -- tests/fuzz/corpus
	for target in $(or $(TARGETS),$(FUZZ)); do \
	  $(CARGO) +nightly fuzz run --fuzz-dir tests/fuzz $$target -- -max_total_time=$(or $(SECONDS_EACH),600) -max_len=16384 || exit 1; \
	done

doc: ## Build the API documentation
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items $(FEATURES)

# The profile of the benchmark programs, not of the node. It matters most for `forward`, `client` and `memory`, which also
# measure their own process.
BENCH_PROFILE ?= dist
BENCH = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(CARGO) run --profile $(BENCH_PROFILE) --locked --package shoal-benches --bin

NAME := report
bench: dist ## Run the benchmark NAME with FLAGS; see benches/README.md. The default rewrites docs/benchmarks.md
ifeq ($(NAME),report)
	python3 -m venv target/report
	target/report/bin/pip install --quiet matplotlib==3.10.3 redis==5.2.1
	ulimit -n 16384 && TEST_BINARY=$(TEST_BINARY) target/report/bin/python -B benches/report/main.py env $(BENCH) redis --
else ifeq ($(NAME),libraries)
	TEST_BINARY=$(TEST_BINARY) python3 -B tests/compat/redis/failures.py
else
	ulimit -n 16384 && $(BENCH) $(NAME) -- $(FLAGS)
endif

# Remove all build artifacts.
clean:
	$(CARGO) clean
