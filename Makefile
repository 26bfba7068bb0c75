# `make lint test` must pass before a change is merged. `make help` lists the targets.

CARGO ?= cargo
export CARGO

.PHONY: help demo build dist check lint test simulate soak fuzz bench doc advisories image deb release test-artifacts \
  lint-release check-macos version manifests clean

help: ## List the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  %-15s %s\n", $$1, $$2 }'

# Building

# A debug build without jemalloc, traces, debug information and incremental state, to keep the first build short.
demo: ## Run three local nodes
	CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false $(CARGO) build --locked --no-default-features
	./target/debug/shoal demo

build: ## Build an optimized binary quickly, target/release/shoal
	$(CARGO) build --locked --release

HOST = $(shell rustc --print host-tuple)
dist: ## Build the binary for production, target/dist/shoal. PGO=1 trains a profile first
ifeq ($(PGO),1)
	profile=$$(benches/train.sh) && \
	  RUSTFLAGS="$$RUSTFLAGS -Cprofile-use=$$profile" $(CARGO) build --locked --profile dist --target $(HOST)
	mkdir -p target/dist && ln -f target/$(HOST)/dist/shoal target/dist/shoal
else
	$(CARGO) build --locked --profile dist
endif

clean: ## Remove all build artifacts
	$(CARGO) clean

# Checking

# All features but jemalloc, whose C code takes minutes to build.
FEATURES := --no-default-features --features traces,fuzzing
CLIPPY := $(CARGO) clippy --locked --workspace $(FEATURES)

check: ## Run rustfmt, Clippy and the quickest tests, after each change
	$(CARGO) fmt --all --check
	$(CLIPPY) --all-targets -- -D warnings
	tests/run suite quick

lint: doc ## Run rustdoc, rustfmt, Clippy, the license check and the linters of scripts
	$(CARGO) fmt --all --check
	$(CLIPPY) --all-targets -- -D warnings
# `--all-targets` omits the tests that `make test` does not run.
	$(CLIPPY) --test network --test containers --test kubernetes --test console -- -D warnings
# The client as other crates build it, without the features that this workspace enables.
	$(CARGO) check --locked --package shoal-client
	@if $(CARGO) deny --version >/dev/null 2>&1; then $(CARGO) deny --workspace check bans licenses sources; \
	else echo "cargo-deny is not installed: licenses are NOT checked (cargo install --locked cargo-deny)"; [ "$$CI" != true ]; fi
	@if command -v micromamba >/dev/null; then .ci/lint-scripts; \
	else echo "micromamba is not installed: Python and JavaScript are NOT checked"; [ "$$CI" != true ]; fi

doc: ## Build the API documentation
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items $(FEATURES)

test: ## Run the tests. FILTER=NAME selects some; SUITE=NAME runs another suite, see tests/README.md
	tests/run suite $(or $(SUITE),default)

simulate: ## Simulate clusters under random faults. SEEDS=500 tries new seeds; SEED=17 replays one
	tests/run suite simulation

soak: ## Run the searches that take hours. PART=NAME runs one, see tests/README.md
	tests/run soak $(or $(PART),all)

FUZZ := gossip link batch request resp config file
fuzz: ## Fuzz each parser for ten minutes; needs nightly Rust and cargo-fuzz. TARGETS="gossip link" selects some
	$(CARGO) +nightly run --release --manifest-path tests/fuzz/Cargo.toml --bin corpus -- tests/fuzz/corpus
	for target in $(or $(TARGETS),$(FUZZ)); do \
	  $(CARGO) +nightly fuzz run --fuzz-dir tests/fuzz $$target -- -max_total_time=$(or $(SECONDS_EACH),600) -max_len=16384 || exit 1; \
	done

# Not part of `make lint`, because a new advisory is unrelated to the change under test. With CI=true, it fails if the check cannot run.
advisories: ## Check the dependencies against RustSec; needs cargo-deny and network access
	@if ! $(CARGO) deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: advisories are NOT checked (cargo install --locked cargo-deny)"; [ "$$CI" != true ]; \
	elif $(CARGO) deny fetch db; then \
	  $(CARGO) deny check --disable-fetch advisories; \
	else \
	  echo "cannot fetch the advisory database (see the error above): advisories are NOT checked"; [ "$$CI" != true ]; \
	fi

# Measuring

NAME := report
# With CI=true, a benchmark that lacks a tool fails instead of being skipped.
MEASURE := ulimit -n 16384 && CI=true TEST_BINARY=$(or $(TEST_BINARY),$(CURDIR)/target/dist/shoal)
BENCH := $(CARGO) run --locked --release --package shoal-benches --bin
bench: $(if $(TEST_BINARY),,dist) ## Run the benchmark NAME with FLAGS; see benches/README.md. The default rewrites docs/benchmarks.md
ifeq ($(NAME),report)
	python3 -m venv target/report
	target/report/bin/pip install --quiet matplotlib==3.10.3 redis==5.2.1
	$(MEASURE) target/report/bin/python -B benches/report/main.py $(BENCH) redis --
else ifeq ($(NAME),libraries)
	$(MEASURE) python3 -B tests/compat/redis/failures.py
else
	$(MEASURE) $(BENCH) $(NAME) -- $(FLAGS)
endif

# Packaging

# BUILDER=IMAGE overrides the Rust builder image; PREBUILT=1 uses the binary from `make dist`.
image: $(if $(PREBUILT),dist) ## Build the container image
	docker build --file deploy/Containerfile --tag shoal-cache $(if $(BUILDER),--build-arg BUILDER=$(BUILDER)) --build-arg PREBUILT=$(PREBUILT) \
	  --build-arg VERSION=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml) --build-arg REVISION=$$(git rev-parse HEAD) .

deb: dist ## Build the Debian package; needs dpkg-dev
	deploy/debian/build.sh

RELEASE_TOOLS := deploy/release/tools.sh
release: ## Build all packages; see docs/release.md. ARCHS=x86_64 omits arm64
	$(RELEASE_TOOLS) deploy/release/build.sh

test-artifacts: ## Install each package on a clean system; needs root, Docker, debootstrap, skopeo and qemu-user-static
	tests/deploy/artifacts/run.sh

lint-release: ## Check the workflows and the scripts; needs micromamba
	$(RELEASE_TOOLS) actionlint
	$(RELEASE_TOOLS) shellcheck .ci/run .ci/lint-scripts tests/run benches/train.sh deploy/release/*.sh deploy/debian/build.sh tests/deploy/artifacts/run.sh

check-macos: ## Check that the binary compiles for macOS; needs rustup and micromamba
	rustup target add aarch64-apple-darwin
	$(RELEASE_TOOLS) cargo-zigbuild check --locked --target aarch64-apple-darwin

version: ## Copy the version in Cargo.toml to the chart, the manifests and the OpenAPI document
	deploy/release/version.sh

manifests: ## Render deploy/kubernetes from the Helm chart; needs micromamba
	tests/deploy/kubernetes/cluster.sh tools deploy/kubernetes/render.sh
