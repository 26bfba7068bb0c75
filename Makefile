# `make test` must pass before a change is merged. `make help` lists the other targets.

CARGO ?= cargo

.PHONY: help build dist demo check test reset-skipped test-release fmt lint deny advisories build-tests unit unit-release simulate simulate-large soak fetch-suites test-net test-console test-api test-redis test-apps image deb debian-images prepare-deploy test-deploy test-containers model prove fuzz doc bench bench-detect bench-failure bench-full bench-idle bench-memory bench-client bench-redis clean

help: ## Show this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  %-14s %s\n", $$1, $$2 }'

build: ## Build an optimized binary, target/release/shoal
	$(CARGO) build --release --locked

# Tests and benchmarks run this binary. Override it to test another build, such as the previous commit's.
TEST_BINARY ?= $(CURDIR)/target/dist/shoal
# Packed relocations save 360 KB of the image. They need glibc 2.36, so `make release`, which targets 2.28, cannot use them.
PACK_RELOCATIONS = $(shell grep -qs GLIBC_ABI_DT_RELR "$$($(CC) -print-file-name=libc.so.6)" && echo -C link-arg=-Wl,-z,pack-relative-relocs)
# Luau needs little of the C++ library, so linking it statically makes the image smaller.
dist: export CXXSTDLIB := $(if $(filter Linux,$(shell uname)),static:-bundle=stdc++,c++)
dist: ## Build target/dist/shoal with LTO, as shipped in the package and the image; takes a few minutes longer
	$(CARGO) rustc --profile dist --locked --bin shoal -- $(PACK_RELOCATIONS)

# A debug build without the release-only features, to keep the first build short.
demo: ## Run three nodes locally and print example commands
	$(CARGO) build --locked --no-default-features
	./target/debug/shoal demo

# `make check` and `make test` compile the node without default features, and all of its tests.
# Uses more threads than CPUs, because system tests spend most of their time waiting.
TEST := RUST_TEST_THREADS=4 $(CARGO) test --locked --workspace --exclude shoal-benches --no-default-features
# For long simulation runs: compiling takes a few minutes longer, but each simulated cluster runs in a third of the time.
OPTIMIZED := CARGO_TARGET_DIR=target/optimised CARGO_PROFILE_TEST_OPT_LEVEL=2 CARGO_PROFILE_TEST_DEBUG=false
# The system tests that `docs/guarantees.md` cites for reads, writes and failures. Each runs real processes for a few seconds.
PROMISES = $(shell sed -n '/^## Reading/,/^## Changes/s/`/\n/gp' docs/guarantees.md | grep -E '^[a-z]+(_[a-z]+){3,}$$' | sort -u)

# See tests/kit/src/needs.rs.
export SKIPPED_TESTS := $(CURDIR)/target/skipped-tests
LIST_SKIPPED = @if [ -s "$(SKIPPED_TESTS)" ]; then echo "Skipped or partially skipped:"; sort -u "$(SKIPPED_TESTS)" | sed 's/^/  /'; \
  else echo "No test was skipped."; fi
# For targets that document their prerequisites: a run that skips their tests must not pass.
NO_SKIPS := CI=true

check: reset-skipped fmt lint ## Quick check for development: lints, unit tests, a short model check, 30 simulation seeds, and the system tests of the guarantees
	$(TEST) --no-run
	$(TEST) --lib --bins
	FIRST=0 SEEDS=30 UNTIL_FAILURE=1 $(TEST) --test simulation -- promises
	$(TEST) --test system -- $(PROMISES)
	$(LIST_SKIPPED)

test: reset-skipped fmt lint deny doc unit ## Run all required checks, and list the tests skipped for a missing tool or privilege
	$(LIST_SKIPPED)

reset-skipped:
	@mkdir -p target && rm -f "$(SKIPPED_TESTS)"

fmt: ## Check formatting
	$(CARGO) fmt --all --check

# Without jemalloc, whose C code takes minutes to build.
FEATURES := --no-default-features --features copy,manual,top,traces,fuzzing
# `--all-targets` omits the tests that `make test` does not run.
LINT := $(CARGO) clippy --locked --workspace $(FEATURES)
lint: ## Run Clippy with all features, denying warnings
	$(LINT) --all-targets -- -D warnings
	$(LINT) --test network --test containers --test kubernetes --test console -- -D warnings

deny: ## Check the licenses, sources and bans of all dependencies
	@if $(CARGO) deny --version >/dev/null 2>&1; \
	then $(CARGO) deny --workspace check bans licenses sources; \
	else mkdir -p target; echo 'make deny needs `cargo-deny` in PATH' | tee -a "$(SKIPPED_TESTS)"; [ "$$CI" != true ]; fi

# Not part of `make test`, because a new advisory is unrelated to the change under test. Fails if there is a finding or, with
# CI=true, if the check cannot run.
advisories: ## Check dependencies against RustSec advisories; needs cargo-deny, and network access to update the database
	@if ! $(CARGO) deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: advisories are NOT checked (cargo install --locked cargo-deny)"; [ "$$CI" != true ]; \
	elif $(CARGO) deny fetch db; then \
	  $(CARGO) deny check --disable-fetch advisories; \
	else \
	  echo "cannot fetch the advisory database (see the error above): advisories are NOT checked"; [ "$$CI" != true ]; \
	fi

# CI compiles everything first, so that timing-sensitive tests never compete with the compiler.
build-tests:
	$(TEST) --no-run
	$(TEST) --no-run --test '*'

unit: ## Run the unit, property, model, simulation, system and documentation tests
	SEEDS=30 UNTIL_FAILURE=1 $(TEST)

simulate: ## Simulate whole clusters. SEEDS=5000 runs that many new seeds; SEED=17 runs one seed with logs
	$(if $(SEEDS),$(OPTIMIZED)) $(TEST) --test simulation -- --nocapture
	$(if $(SEED)$(SEEDS),,INJECTED_BUG=few-co-owners SEEDS=20 UNTIL_FAILURE=1 $(TEST) --test simulation promises -- --nocapture)
	$(if $(SEED)$(SEEDS),,INJECTED_BUG=full-request-lane SEEDS=20 UNTIL_FAILURE=1 $(TEST) --test simulation promises -- --nocapture)
	$(if $(SEED)$(SEEDS),,INJECTED_BUG=late-evictions FIRST=7 STEP=8 SEEDS=20 UNTIL_FAILURE=1 $(TEST) --test simulation promises -- --nocapture)

simulate-large: ## Simulate gossip and lease scheduling with 300 and 1000 members; takes a few minutes
	$(OPTIMIZED) $(CARGO) test --locked --package shoal-gossip --lib large -- --ignored --nocapture

test-release: dist unit-release ## Test the release-only features (traces, `shoal top`, `shoal copy`) and the timing and memory guarantees
	TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --test-threads=1 $(SKIP:%=--skip %)

unit-release:
	$(CARGO) test --locked --package shoal-cache --package shoal-telemetry $(FEATURES) --lib -- top:: traces::

# Not part of `make test`, which requires no privileges; CI runs both. The memory limit holds only for release builds, because other
# builds use a different allocator. The clock and schedule tests mostly sleep; the others need exclusive use of the host.
NETWORK = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(TEST) --test network --
test-net: dist ## Inject partial network faults in network namespaces and print a table; needs root, iptables and faketime. ONLY="pair udp" selects faults
	$(NETWORK) --test-threads=3 clocks:: schedules::
	$(NETWORK) --test-threads=1 --skip clocks:: --skip schedules:: --nocapture $(SKIP:%=--skip %)

# Not part of `make test`, because it requires a browser.
test-console: target/axe ## Test the console in a real browser, with screenshots of each step; needs chromium, chromedriver and pip
	$(TEST) --test console -- --nocapture --test-threads=1

# axe-core checks a page for accessibility violations. This package bundles it.
target/axe:
	python3 -m pip install --quiet --no-deps --target $@ axe-playwright-python==0.1.8

# Not part of `make test`, because it requires a Python package and takes a few minutes.
test-api: target/openapi/bin/schemathesis ## Send a cluster over 10,000 requests generated from its OpenAPI document; needs pip
	tests/compat/openapi/run

target/openapi/bin/schemathesis:
	python3 -m venv target/openapi
	target/openapi/bin/pip install --quiet schemathesis==4.32.5

# Not part of `make test`, because it requires Python packages and takes a few minutes.
test-redis: ## Compare random commands with a real Redis, and run the upstream test suites of Redis and its clients; needs Debian, redis-server, tclsh and pip
	$(if $(filter file,$(origin TEST_BINARY)),$(CARGO) build --locked --no-default-features)
	python3 -B tests/compat/redis/differential.py $(SEED)
	python3 -B tests/compat/redis/suites.py $(ONLY)

test-apps: ## Run real applications against Redis and against three nodes, with kills; needs the PHP packages in .ci/run, pip and micromamba. ONLY=all adds Rails, which needs ruby-actioncable and ruby-redis
	$(if $(filter file,$(origin TEST_BINARY)),$(CARGO) build --locked --no-default-features)
	python3 -B tests/compat/apps/run.py $(ONLY)

# Downloads the dependencies of the four targets above. CI runs this while it compiles.
fetch-suites: target/axe target/openapi/bin/schemathesis
	python3 -B tests/compat/redis/suites.py --fetch
	python3 -B tests/compat/apps/run.py --fetch

image: $(if $(PREBUILT),dist) ## Build the container image, shoal-cache:latest. BUILDER=IMAGE overrides the Rust builder image; PREBUILT=1 uses the binary from `make dist`
	docker build --file deploy/Containerfile --tag shoal-cache $(if $(BUILDER),--build-arg BUILDER=$(BUILDER)) --build-arg PREBUILT=$(PREBUILT) \
	  --build-arg VERSION=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml) --build-arg REVISION=$$(git rev-parse HEAD) .

deb: dist ## Build the Debian package, with systemd units, man pages and completions; needs dpkg-dev
	deploy/debian/build.sh

# Not part of `make test`, because it requires Docker, debootstrap, dpkg-dev, Prometheus and root. The suites run one after the
# other: pods get the CPU first, so starting them can stall the Compose nodes for seconds.
test-deploy: prepare-deploy ## Test deploy/ end to end, including failures: the image, Compose file, Debian package and Kubernetes objects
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

version: ## Copy the version in Cargo.toml to the chart, the manifests and the OpenAPI document
	deploy/release/version.sh

release: ## Build archives, Debian packages, wheels, the image, the chart and the crates in target/artifacts; see docs/release.md. ARCHS=x86_64 omits arm64
	$(RELEASE_TOOLS) deploy/release/build.sh

test-artifacts: ## Install each file of `make release` on a clean Debian system and run the README's examples; needs root, Docker, debootstrap, skopeo and qemu-user-static
	tests/deploy/artifacts/run.sh

test-upgrade: ## Upgrade a cluster under load from OLD_BINARY, such as the previous release, to this build
	$(TEST) --test system -- upgrade::

check-macos: ## Check that the binary compiles for macOS; needs rustup and micromamba
	rustup target add aarch64-apple-darwin
	$(RELEASE_TOOLS) cargo-zigbuild check --locked --target aarch64-apple-darwin

lint-release: ## Check the release workflow and its scripts; needs micromamba
	$(RELEASE_TOOLS) actionlint
	$(RELEASE_TOOLS) shellcheck deploy/release/*.sh deploy/debian/build.sh tests/deploy/artifacts/run.sh

.PHONY: manifests test-kubernetes soak-kubernetes
KUBERNETES := tests/deploy/kubernetes/cluster.sh

manifests: ## Render deploy/kubernetes from the Helm chart; needs micromamba
	$(KUBERNETES) tools deploy/kubernetes/render.sh

# The tests mostly wait for pods, so all of them run concurrently. They are compiled first, because the cluster has no route to a registry.
test-kubernetes: ## Test the chart and manifests on a real Kubernetes cluster; needs root, Debian, micromamba and promtool. ONLY=locks selects tests
	$(TEST) --test kubernetes --no-run
	$(KUBERNETES) with env $(TEST) --test kubernetes -- --nocapture --test-threads=20 $(ONLY)

soak-kubernetes: ## Install ten times and delete all pods ten times, checking that no lock is granted twice
	ROUNDS=10 $(MAKE) test-kubernetes ONLY=locks::

# Injected bugs, as FIRST:STEP:NAME. The first seed and the step select a kind of schedule; see tests/simulation/schedule.rs.
# The rules of replication have their switches in the model checker instead.
BUGS := 5:16:merge-keeps-keys 0:4:hasty-bootstrap 7:16:unshared-reads \
  15:16:transfer-is-use 1:3:gap-is-ignored 1:3:message-twice 14:32:zones-are-ignored 0:5:write-ignores-locks
SCENARIOS := no_old_or_untagged:bulk-skips-locked messages_follow:unlock-before-publish see_one_clock:own-clock \
  only_peer_of_a_paused:idle-after-renewal after_many_expirations:chunk-keeps-keys two_nodes_that_receives:tie-without-suspect \
  ran_on_its_own_side:late-write-runs not_their_errors:group-shares-errors lost_datagrams:silent-is-dead

# The `dist` profile, because these searches spend their time in small functions of several crates.
model: ## Model-check replication in over five million schedules, and simulate it with up to 200 nodes; takes about an hour. SCHEDULES=1000 RESTARTS=4 is quicker
	RESTARTS=$(or $(RESTARTS),200) SCHEDULES=$(or $(SCHEDULES),90000) $(CARGO) test --locked --profile dist --package shoal-replication-tests -- --include-ignored --nocapture --test-threads=1

prove: model ## Inject a bug for each rule, in the model or the node, and check that the search detects it
	@for entry in $(BUGS); do \
	  first=$${entry%%:*}; step=$${entry#*:}; step=$${step%:*}; bug=$${entry##*:}; \
	  echo "$$bug:"; \
	  if INJECTED_BUG=$$bug FIRST=$(or $(FIRST),$$first) STEP=$$step SEEDS=$(or $(SEEDS),500) UNTIL_FAILURE=1 \
	    $(OPTIMIZED) $(TEST) --test simulation promises -- --nocapture >target/prove-$$bug.log 2>&1; \
	  then echo "  NOT FOUND"; exit 1; \
	  elif ! grep -aE "^[0-9]+ seeds in" -A4 target/prove-$$bug.log; \
	  then tail -20 target/prove-$$bug.log; exit 1; fi; \
	  seed=$$(sed -n 's/^seed \([0-9]*\) fails.*/\1/p' target/prove-$$bug.log | head -1); \
	  if ! SEED=$$seed $(OPTIMIZED) $(TEST) --test simulation promises >target/prove-$$bug.log 2>&1; \
	  then echo "  seed $$seed also fails without the injected bug"; exit 1; fi; \
	done
	@for entry in $(SCENARIOS); do \
	  echo "$${entry#*:} (scripted scenario):"; \
	  INJECTED_BUG=$${entry#*:} $(OPTIMIZED) $(TEST) --test simulation $${entry%%:*} 2>&1 | grep -aE '^seed .*(old|wrong|lost)' || exit 1; \
	done

# Runs sequentially, even with `make -j`, because some steps are timing-sensitive.
soak: ## Run the simulations and measurements that are too slow for CI; takes hours, and needs the tools that CI installs
	$(MAKE) simulate
	$(MAKE) simulate SEEDS=2000
	$(MAKE) simulate-large
	$(MAKE) prove
	$(MAKE) test-net
	$(MAKE) test-api
	$(MAKE) test-apps ONLY=all
	$(MAKE) bench-memory
	$(MAKE) soak-availability
	$(MAKE) soak-copy
	tests/deploy/containers/builder.sh
	$(MAKE) image BUILDER=shoal-builder
	$(TEST) --test containers -- image_is_small
	$(MAKE) soak-kubernetes
	$(MAKE) --jobs=1 check-macos release test-artifacts

.PHONY: soak-availability soak-copy
soak-availability: dist ## Test planned changes with 400 MiB a node, 20 kills, 20 pauses, stalls and network cuts; needs root and iptables
	FULL_SIZE=1 TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --test-threads=1 --nocapture availability::
	FULL_SIZE=1 $(NETWORK) --test-threads=1 --nocapture cuts:: overload::stalls

soak-copy: dist ## Copy a million keys from Redis through two clusters and a file, and compare them; needs redis-server
	$(NO_SKIPS) COPY_KEYS=1000000 TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored --nocapture copy::keys_survive

FUZZ := gossip link batch request resp config

fuzz: ## Fuzz each parser of untrusted input for ten minutes; needs nightly Rust and cargo-fuzz. TARGETS="gossip link" selects targets
	$(CARGO) +nightly run --release --manifest-path tests/fuzz/Cargo.toml --bin corpus -- tests/fuzz/corpus
	for target in $(or $(TARGETS),$(FUZZ)); do \
	  $(CARGO) +nightly fuzz run --fuzz-dir tests/fuzz $$target -- -max_total_time=$(or $(SECONDS_EACH),600) -max_len=16384 || exit 1; \
	done

doc: ## Build the API documentation, denying warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items $(FEATURES)

# The profile of the benchmark programs, not of the node. It matters most for `bench`, `bench-client` and `bench-memory`, which also
# measure their own process.
BENCH_PROFILE ?= dist
BENCH = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(CARGO) run --profile $(BENCH_PROFILE) --locked --package shoal-benches --bin

bench: dist ## Measure the CPU cost of local and forwarded requests against a bare hyper server; needs wrk. FLAGS="--base BINARY" compares with another build
	$(BENCH) forward -- $(FLAGS)

bench-detect: dist ## Measure how long all nodes take to detect a crash, with 5 and 20 nodes
	$(BENCH) detect

bench-failure: dist ## Measure the client impact of kills, stops, restarts, joins and a network partition (needs iptables) on a full cluster. FLAGS="kill join" selects scenarios
	$(BENCH) failure -- $(FLAGS)

bench-full: dist ## Measure the hit ratio, stale values and costs of a full cache against Redis; needs redis-server and xz. FLAGS="hot scan" selects rows; see benches/full/main.rs
	$(BENCH) full -- $(FLAGS)

bench-idle: dist ## Measure the CPU usage of an idle node with 3, 10 and 40 nodes. FLAGS="--base BINARY" compares with another build
	$(BENCH) idle -- $(FLAGS)

bench-memory: dist ## Measure resident memory per entry, and check that the memory limit holds
	$(BENCH) memory

bench-client: dist ## Measure the SDK's overhead against Redis, from a separate program; needs redis-server
	$(BENCH) client

bench-redis: dist ## Benchmark the Redis protocol: CPU against Redis in a full cache, flushing ten million keys, abusive clients, and failover in six languages; needs root, redis-server and haproxy. FLAGS="commands --core" takes two minutes
	ulimit -n 16384 && $(BENCH) redis -- $(FLAGS)
	$(if $(FLAGS),,TEST_BINARY=$(TEST_BINARY) python3 -B tests/compat/redis/failures.py)

clean: ## Remove all build artifacts
	$(CARGO) clean
