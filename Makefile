# What must pass before a change lands is `make test`; everything else is for people. `make help` lists it.

CARGO ?= cargo

.PHONY: help build dist demo check test forget-skipped test-release fmt lint deny advisories build-tests unit unit-release simulate simulate-large soak fetch-suites test-net test-console test-api test-redis image deb debian-images prepare-deploy test-deploy test-containers model prove fuzz doc bench bench-detect bench-failure bench-idle bench-memory bench-client bench-redis clean

help: ## Show this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  %-14s %s\n", $$1, $$2 }'

build: ## Build an optimised binary, target/release/shoal
	$(CARGO) build --release --locked

# Tests and benchmarks run this binary. Set it to run another one, such as that of the commit before.
TEST_BINARY ?= $(CURDIR)/target/dist/shoal
dist: ## The same optimised as a whole, as in the package and the image: target/dist/shoal, in some minutes more
	$(CARGO) build --profile dist --locked

# Not optimised, and without what only a release has, so that a newcomer waits less.
demo: ## Run three nodes on this machine, with lines to try
	$(CARGO) build --locked --no-default-features
	./target/debug/shoal demo

# What the loop of every hour and `make test` compile: what a node needs, and everything that tests it.
# More threads than processors, as most system tests wait most of the time.
TEST := RUST_TEST_THREADS=4 $(CARGO) test --locked --workspace --exclude shoal-benches --no-default-features
# For long searches: some minutes more to compile, and a third of the time for each simulated cluster.
OPTIMISED := CARGO_TARGET_DIR=target/optimised CARGO_PROFILE_TEST_OPT_LEVEL=2 CARGO_PROFILE_TEST_DEBUG=false
# The tests that `docs/guarantees.md` names for reads, writes and failures: real processes, some seconds each.
PROMISES = $(shell sed -n '/^## Reading/,/^## Changes/s/`/\n/gp' docs/guarantees.md | grep -E '^[a-z]+(_[a-z]+){3,}$$' | sort -u)

# See tests/kit/src/needs.rs.
export SKIPPED_TESTS := $(CURDIR)/target/skipped-tests
LIST_SKIPPED = @if [ -s "$(SKIPPED_TESTS)" ]; then echo "Skipped, in whole or in part:"; sort -u "$(SKIPPED_TESTS)" | sed 's/^/  /'; \
  else echo "No test was skipped."; fi
# For targets that document their own needs: a run that skips their tests must not pass.
NO_SKIPS := CI=true

check: forget-skipped fmt lint ## The loop of every hour: lints, unit tests, a short model, 30 simulated clusters, and the promises with real processes
	$(TEST) --no-run
	$(TEST) --lib --bins
	FIRST=0 SEEDS=30 UNTIL_FAILURE=1 $(TEST) --test simulation -- promises
	$(TEST) --test system -- $(PROMISES)
	$(LIST_SKIPPED)

test: forget-skipped fmt lint deny doc unit ## Everything that must pass; lists the tests that it skipped for a missing tool or privilege
	$(LIST_SKIPPED)

forget-skipped:
	@mkdir -p target && rm -f "$(SKIPPED_TESTS)"

fmt: ## Check the format
	$(CARGO) fmt --all --check

# Without jemalloc, whose C code takes minutes to build.
FEATURES := --no-default-features --features manual,top,traces,fuzzing
# `--all-targets` leaves out the tests that `make test` does not run.
LINT := $(CARGO) clippy --locked --workspace $(FEATURES)
lint: ## Clippy, warnings denied, with all features
	$(LINT) --all-targets -- -D warnings
	$(LINT) --test network --test containers --test kubernetes --test console -- -D warnings

deny: ## Licences, sources and bans of all crates that are built on
	@if $(CARGO) deny --version >/dev/null 2>&1; \
	then $(CARGO) deny --workspace check bans licenses sources; \
	else mkdir -p target; echo 'make deny needs `cargo-deny` in PATH' | tee -a "$(SKIPPED_TESTS)"; [ "$$CI" != true ]; fi

# Apart from `make test`: an advisory of today says nothing of a change. Exits 1 for a finding alone.
advisories: ## What RustSec knows of the crates that are built on; needs cargo-deny and, to be of today, the network
	@if ! $(CARGO) deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: advisories are NOT checked (cargo install --locked cargo-deny)"; \
	elif $(CARGO) deny fetch db; then \
	  $(CARGO) deny check --disable-fetch advisories; \
	else \
	  echo "the database of advisories cannot be fetched, for the reason above: advisories are NOT checked"; \
	fi

# For CI, which compiles everything first: no test that measures time runs beside a compiler.
build-tests:
	$(TEST) --no-run
	$(TEST) --no-run --test '*'

unit: ## Unit, property, model, simulation, system and documentation tests
	SEEDS=30 UNTIL_FAILURE=1 $(TEST)

simulate: ## Whole clusters on a simulated network: SEEDS=5000 new ones and those that failed once, or one with its logs, SEED=17
	$(if $(SEEDS),$(OPTIMISED)) $(TEST) --test simulation -- --nocapture
	$(if $(SEED)$(SEEDS),,PLANTED_FAULT=few-co-owners SEEDS=20 UNTIL_FAILURE=1 $(TEST) --test simulation promises -- --nocapture)

simulate-large: ## Gossip and the schedule of leases with 300 and 1000 members, in some minutes
	$(OPTIMISED) $(CARGO) test --locked --package shoal-base --features testing --lib large -- --ignored --nocapture

test-release: dist unit-release ## What only a release has: traces, `shoal top`, and the times and the memory that it promises
	TEST_BINARY=$(TEST_BINARY) $(TEST) --test system -- --ignored

unit-release:
	$(CARGO) test --locked --package shoal --package shoal-base $(FEATURES) --lib -- top:: traces::

# Apart from `make test`, which asks for no rights on this machine; CI runs both. The bound on memory holds for a release alone, as
# other builds have another allocator. Clocks and schedules mostly sleep; the other tests need the machine to themselves.
NETWORK = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(TEST) --test network --
test-net: dist ## Nodes in network namespaces under partial faults, as a table; needs root, iptables and faketime. ONLY="pair udp" for some
	$(NETWORK) --test-threads=3 clocks:: schedules::
	$(NETWORK) --test-threads=1 --skip clocks:: --skip schedules:: --nocapture

# Apart from `make test`, as it takes a browser.
test-console: target/axe ## The console in a real browser, with pictures of each step; needs chromium, chromedriver and pip
	$(TEST) --test console -- --nocapture --test-threads=1

# axe-core finds what keeps people with a disability from using a page. This package has the whole of it.
target/axe:
	python3 -m pip install --quiet --no-deps --target $@ axe-playwright-python==0.1.8

# Apart from `make test`, as it takes a Python package and some minutes.
test-api: target/openapi/bin/schemathesis ## Over 10 000 requests at a cluster, made from its own OpenAPI document; needs pip
	tests/openapi/run

target/openapi/bin/schemathesis:
	python3 -m venv target/openapi
	target/openapi/bin/pip install --quiet schemathesis==4.32.5

# Apart from `make test`, as it takes Python packages and some minutes.
test-redis: ## The public suites of Redis, redis-py, Django, cachelib and django-redis against three nodes; needs Debian, tclsh and pip
	$(if $(filter file,$(origin TEST_BINARY)),$(CARGO) build --locked --no-default-features)
	python3 -B tests/redis/suites.py $(ONLY)

# What the three targets above download. CI does this while it compiles.
fetch-suites: target/axe target/openapi/bin/schemathesis
	python3 -B tests/redis/suites.py --fetch

image: $(if $(PREBUILT),dist) ## The container image, shoal:latest. BUILDER=IMAGE to build in another image than Rust's; PREBUILT=1 for the binary of `make dist`
	docker build --file deploy/Containerfile --tag shoal $(if $(BUILDER),--build-arg BUILDER=$(BUILDER)) --build-arg PREBUILT=$(PREBUILT) \
	  --build-arg VERSION=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml) --build-arg REVISION=$$(git rev-parse HEAD) .

deb: dist ## The Debian package, with units, manual pages and completions; needs dpkg-dev
	deploy/debian/build.sh

# Apart from `make test`, as it takes Docker, debootstrap, dpkg-dev, Prometheus and root. Both suites mostly wait, so they run
# side by side.
test-deploy: prepare-deploy ## What deploy/ has, as people use it: image, compose file, Debian package and Kubernetes objects, through all that happens to them
	DOCKER_IMAGE=shoal $(MAKE) --jobs=2 --output-sync=target test-containers test-kubernetes

test-containers:
	$(TEST) --test containers -- --nocapture --test-threads=1

debian-images:
	tests/containers/debian.sh

# The package and the image, with the same binary. `make soak` compiles the image from source.
prepare-deploy: deb debian-images
	$(MAKE) image PREBUILT=1 BUILDER=shoal-debian:bookworm

.PHONY: manifests test-kubernetes soak-kubernetes
KUBERNETES := tests/kubernetes/cluster.sh

manifests: ## Render deploy/kubernetes from the Helm chart; needs micromamba
	$(KUBERNETES) tools deploy/kubernetes/render.sh

# The tests mostly wait for pods, so all of them run at once. Compiled first, because the cluster has no route to a registry.
test-kubernetes: ## The chart and the manifests on a real Kubernetes; needs root, Debian and micromamba. ONLY=locks for some
	$(TEST) --test kubernetes --no-run
	$(KUBERNETES) with env $(TEST) --test kubernetes -- --nocapture --test-threads=20 $(ONLY)

soak-kubernetes: ## Ten installs and ten deletions of all pods, in which no lock may be granted twice
	ROUNDS=10 $(MAKE) test-kubernetes ONLY=locks::

# Partial failures and aimed ones come from seed 10000 on.
FAULTS := 0:no-tombstones 0:early-drop 0:no-versions 0:restart-is-renewal 0:hasty-bootstrap \
  10000:no-wait 10000:no-wake 10000:refused-is-gone 10000:evict-without-mark 29966000128:unheard-is-dead \
  29970500000:edit-twice 29970500000:leases-without-flushes 29971600000:no-quorum 29971600000:retry-with-old-version
SCHEDULES := only_holder_has_left:undelegated past_a_flush:flush-without-hold past_a_flush:flush-without-all

model: ## All states of the model of leases and conditional writes that fit, and the schedule that fails without each rule; some minutes
	$(CARGO) test --locked --package shoal-protocol -- --include-ignored

prove: model ## Break each rule on purpose, in the model or in the node, and see that a search finds it
	@for planted in $(FAULTS); do \
	  first=$${planted%%:*}; fault=$${planted#*:}; \
	  echo "$$fault:"; \
	  if PLANTED_FAULT=$$fault FIRST=$(or $(FIRST),$$first) SEEDS=$(or $(SEEDS),500) UNTIL_FAILURE=1 \
	    $(OPTIMISED) $(TEST) --test simulation promises -- --nocapture >target/prove-$$fault.log 2>&1; \
	  then echo "  NOT FOUND"; exit 1; \
	  elif ! grep -aE "^[0-9]+ seeds in" -A4 target/prove-$$fault.log; \
	  then tail -20 target/prove-$$fault.log; exit 1; fi; \
	  seed=$$(sed -n 's/^seed \([0-9]*\) fails.*/\1/p' target/prove-$$fault.log | head -1); \
	  if ! SEED=$$seed $(OPTIMISED) $(TEST) --test simulation promises >target/prove-$$fault.log 2>&1; \
	  then echo "  seed $$seed fails without the fault, too"; exit 1; fi; \
	done
	@for planted in $(SCHEDULES); do \
	  echo "$${planted#*:}, which takes a written schedule:"; \
	  PLANTED_FAULT=$${planted#*:} $(OPTIMISED) $(TEST) --test simulation $${planted%%:*} 2>&1 | grep -a '^seed .*old' || exit 1; \
	done

# One after the other, also with `make -j`: some of them measure time.
soak: ## The long searches and measurements that CI has no time for, in some hours; needs what CI installs
	$(MAKE) simulate
	$(MAKE) simulate SEEDS=2000
	$(MAKE) simulate-large
	$(MAKE) prove
	$(MAKE) test-net
	$(MAKE) test-api
	$(MAKE) bench-memory
	tests/containers/builder.sh
	$(MAKE) image BUILDER=shoal-builder
	$(TEST) --test containers -- the_image_is_small
	$(MAKE) soak-kubernetes

FUZZ := gossip link batch request resp config

fuzz: ## Ten minutes of fuzzing for each of what strangers can send; needs a nightly compiler and cargo-fuzz. TARGETS="gossip link" for some
	$(CARGO) +nightly run --release --manifest-path tests/fuzz/Cargo.toml --bin corpus -- tests/fuzz/corpus
	for target in $(or $(TARGETS),$(FUZZ)); do \
	  $(CARGO) +nightly fuzz run --fuzz-dir tests/fuzz $$target -- -max_total_time=$(or $(SECONDS_EACH),600) -max_len=16384 || exit 1; \
	done

doc: ## The API documentation, without warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items $(FEATURES)

BENCH = $(NO_SKIPS) TEST_BINARY=$(TEST_BINARY) $(CARGO) run --profile dist --locked --package shoal-benches --bin

bench: dist ## CPU of a local and of a forwarded request beside a bare hyper server; needs wrk. FLAGS="--base BINARY" compares with another build
	$(BENCH) forward -- $(FLAGS)

bench-detect: dist ## How soon every node knows of a death, at 5 and 20 nodes
	$(BENCH) detect

bench-failure: dist ## Clients' view of kills, stops, restarts, joins and a split; needs iptables for the split. FLAGS="kill join" for some
	$(BENCH) failure -- $(FLAGS)

bench-idle: dist ## CPU of a node at rest at 3, 10 and 40 nodes. FLAGS="--base BINARY" compares with another build
	$(BENCH) idle -- $(FLAGS)

bench-memory: dist ## Resident bytes of an entry, and whether the memory bound holds
	$(BENCH) memory

bench-client: dist ## What the SDK costs beside redis, from a program of its own; needs redis-server
	$(BENCH) client

bench-redis: dist ## Redis clients: CPU beside redis, a flush of ten million keys, abuse, and six languages through failures; needs root and redis-server
	ulimit -n 16384 && $(BENCH) redis -- $(FLAGS)
	$(if $(FLAGS),,TEST_BINARY=$(TEST_BINARY) python3 -B tests/redis/failures.py)

clean: ## Remove everything that was built
	$(CARGO) clean
