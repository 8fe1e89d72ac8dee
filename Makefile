# `make help` lists the main targets. Recipes stay short: the logic is in the programs that they call.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO_TARGET_DIR ?= target
# These targets are for a first try and for CI, where incremental compilation only costs time. Use plain Cargo for edits.
export CARGO_INCREMENTAL ?= 0
# The binaries for images, packages and host tests. BUILD=release is optimised. BUILD=debug is the build of the tests, which
# compiles fastest. BUILD=published compiles nothing, and uses the files that `make dist` has written.
BUILD ?= release
# PGO=yes builds the server with profile-guided optimisation.
PGO ?=

##@ Main targets

# The targets with which people try the product out use the debug build, unless the caller has set BUILD or PGO.
QUICK_BUILD = $(or $(CALLERS_BUILD),debug)
CALLERS_BUILD = $(if $(WITH_PGO)$(filter-out file,$(origin BUILD)),$(BUILD))

.PHONY: run
run: compiler ## Start a development member with etcd's defaults
	$(if $(WITH_PGO),packaging/tools/build-server,$(CARGO_BUILD_$(QUICK_BUILD)) --bin holdfast)
	$(CARGO_TARGET_DIR)/$(QUICK_BUILD)/holdfast

.PHONY: release
release: compiler ## Build the release binaries: target/release
	$(CARGO_BUILD_release) $(if $(WITH_PGO),--bin provision --bin provision-image)
	$(if $(WITH_PGO),packaging/tools/build-server)

PACKAGE = $(PROVISION) package --holdfast $(PROGRAMS)/holdfast --provision $(PROGRAMS)/provision

.PHONY: deb
deb: programs ## Build the Debian packages for hosts and for the image builder: target/deb
	@packaging/tools/write-packages target/deb $(PACKAGE) --format deb

.PHONY: container
container: programs ## Build the container image, an OCI archive: target/oci
	@packaging/tools/write-packages target/oci $(PACKAGE) --format container

# SIGN=KEY signs images with an OpenSSH key.
# FORMATS=raw,vmdk,vhdx writes them in these formats too.
BAKE = --out $(IMAGES) --holdfast $(PROGRAMS)/holdfast $(if $(SIGN),--sign $(SIGN)) $(if $(FORMATS),--format $(FORMATS))

.PHONY: image
image: programs-and-base ## Bake the single-node image: target/images/holdfast-single.qcow2
	@$(PROVISION) image build --image images/single $(BAKE)

.PHONY: site
site: ## Build the signed directory to publish: make site KEY=FINGERPRINT URL=https://...; target/site
	@packaging/tools/build-site --key '$(KEY)' --url '$(URL)'

# $(call mention-optimised,TARGET)
mention-optimised = $(if $(filter debug,$(QUICK_BUILD)),printf '%s\n' '' \
    'This server is not optimised: it is several times slower than the one that ships. To boot that one:' \
    '  make $(1)-stop && make dist && make BUILD=published $(1)',:)

.PHONY: appliance
appliance: ## Bake the single-node image, boot it, put and get a key through it; SEED=FILE gives it a seed
	@$(MAKE) BUILD=$(QUICK_BUILD) booted-image
	@$(call mention-optimised,appliance)

IMAGE = $(IMAGES)/holdfast-single.qcow2

.PHONY: booted-image
booted-image: image
	@$(PROVISION) image start $(IMAGE) $(if $(SEED),--seed $(SEED))

# $(call stop-guests,SUBCOMMAND,WHAT) uses the newest build, because an older one may lack the subcommand.
stop-guests = program=$$(ls -t $(CARGO_TARGET_DIR)/{release,debug}/provision 2>/dev/null | head -n 1 || true); \
    if [ -n "$$program" ]; then "$$program" image $(1); else echo "nothing is built, so no $(2) is running"; fi

.PHONY: appliance-stop
appliance-stop: ## Stop the appliance and keep its disk
	@$(call stop-guests,stop,appliance)

.PHONY: cluster
cluster: ## Bake the cluster image, boot three VMs from seeds, put and get a key through different members
	@$(MAKE) BUILD=$(QUICK_BUILD) booted-cluster
	@$(call mention-optimised,cluster)

CLUSTER_IMAGE = $(IMAGES)/holdfast-cluster.qcow2

.PHONY: booted-cluster
booted-cluster: image-cluster
	@$(PROVISION) image start-cluster $(CLUSTER_IMAGE)

.PHONY: cluster-stop
cluster-stop: ## Stop the three VMs and keep their disks
	@$(call stop-guests,stop-cluster,cluster)

# TESTS="watch:: lease::" selects tests by parts of their names. LIST=yes only prints the names.
ARTIFACTS := $(CARGO_TARGET_DIR)/test-artifacts.json
RUNNER = $(CARGO_TARGET_DIR)/debug/test-runner $(if $(filter yes,$(LIST)),--list)

# tests/jobs.toml defines the tiers.
.PHONY: test
test: binaries ## Run the quick tests; they need only Rust and a C compiler. TESTS=watch:: selects, LIST=yes lists
	@$(RUNNER) --artifacts $(ARTIFACTS) --tiers quick $(TESTS)

.PHONY: test-slow
test-slow: binaries ## Run the rest of CI's tests: comparisons with etcd, and a host and a cluster in containers
	@$(RUNNER) --artifacts $(ARTIFACTS) --tiers slow $(TESTS)

.PHONY: test-all
test-all: binaries ## Run both
	@$(RUNNER) --artifacts $(ARTIFACTS) --tiers quick,slow $(TESTS)

# These tiers test the files of `make dist` as they are. The release tier has no Rust tests, so it does not compile them.
PUBLISHED := $(if $(filter yes,$(LIST)),,published)

.PHONY: test-release
test-release: $(PUBLISHED) runner ## Test the files of `make dist`: images, hosts, clusters, upgrades and recoveries
	@$(RUNNER) --tiers release $(TESTS)

.PHONY: test-extended
test-extended: $(PUBLISHED) binaries ## Run the tests that docs/testing.md names for a change: TESTS=image-platforms; all take hours
	@$(RUNNER) --artifacts $(ARTIFACTS) --tiers extended $(TESTS)

# In .ci/run, the build itself runs clippy and rustdoc.
BUILD_HAS_LINTS := $(filter %/rustc-with-lints,$(RUSTC_WORKSPACE_WRAPPER))

.PHONY: lint
lint: compiler fmt shellcheck $(if $(BUILD_HAS_LINTS),all-binaries,clippy doc) ## Check formatting, clippy, rustdoc and shellcheck; a warning is an error

.PHONY: bench
bench: etcd-stable release ## Benchmark against etcd on this machine; prints the tables in docs/reference/performance.md
	@cargo build --release -p test-drivers --bin bench
	@$(CARGO_TARGET_DIR)/release/bench --seconds 3 --keys 2000000 --value-bytes 3950 --chart $(CARGO_TARGET_DIR)/cpu-chart.svg

##@ Images, hosts and packages

# The script describes these. Only the command line sets them, because other tools export such names too.
ARCH :=
PORTABLE :=

.PHONY: dist
dist: ## Build the files to publish, with PGO, for glibc 2.28: target/dist; ARCH=arm64 cross-builds target/dist-arm64
	@BUILD=$(BUILD) ARCH=$(ARCH) PORTABLE=$(PORTABLE) packaging/tools/build-dist

.PHONY: appliance-remove
appliance-remove: appliance-stop ## Stop the appliance and remove its disk with all keys
	rm -rf target/appliance

.PHONY: cluster-remove
cluster-remove: cluster-stop ## Stop the three VMs and remove their disks with all keys
	rm -rf target/cluster

.PHONY: image-cluster
image-cluster: programs-and-base ## Bake the image for cluster hosts: target/images/holdfast-cluster.qcow2
	@$(PROVISION) image build --image images/cluster $(BAKE)

.PHONY: image-raw
image-raw: programs-and-base ## Bake the single-node image as both qcow2 and raw
	@$(PROVISION) image build --image images/single $(BAKE) --raw

.PHONY: image-formats
image-formats:
	@$(MAKE) image FORMATS=raw,vmdk,vhdx

.PHONY: image-base
image-base: deps-inputs ## Build only the base system of the image
	@$(MAKE) builder
	@$(MAKE) base-disk

.PHONY: base-disk
base-disk:
	@$(PROGRAMS)/provision-image base --out $(IMAGES)

.PHONY: image-inputs
image-inputs: PACKAGE_SET := inputs
image-inputs: programs-and-base ## Prepare everything that `packer build packer/image` needs
	@$(PROVISION) image inputs --image images/single $(BAKE)

.PHONY: image-on-debian-12
image-on-debian-12: deps-bake
	@mkdir -p target/image-update/debian-12
	@printf '%s\n' 'name = "older"' 'like = "cluster"' 'system = "debian-12"' >target/image-update/debian-12/image.toml
	@$(PROVISION) image build --image target/image-update/debian-12 --out target/image-update --holdfast $(PROGRAMS)/holdfast

##@ Code

# The directories of each build. tests/tools/build.bash has the same ones.
ifeq ($(BUILD),release)
PROGRAMS := $(CARGO_TARGET_DIR)/release
IMAGES := target/images
else ifeq ($(BUILD),debug)
PROGRAMS := $(CARGO_TARGET_DIR)/debug
IMAGES := target/images-to-try
else ifeq ($(BUILD),published)
PROGRAMS := target/published/usr/bin
IMAGES := target/images-published
# The server that the Rust tests start.
export HOLDFAST_BIN := $(CURDIR)/$(PROGRAMS)/holdfast
else
$(error BUILD is release, debug or published, not '$(BUILD)')
endif
PROVISION := $(PROGRAMS)/provision

WITH_PGO := $(filter-out no,$(PGO))
$(if $(and $(WITH_PGO),$(filter debug,$(BUILD))),$(error PGO=$(PGO) needs BUILD=release))

# Cargo derives features from the selected packages, and recompiles dependencies when they differ. So each profile
# always gets the same selection. The empty example test_features adds the features that the tests need.
CRATES := -p holdfast -p provision -p provision-image
TESTED_CRATES := --workspace --exclude test-drivers
# Without MAKEFLAGS, because Cargo would limit itself to the jobs of `make --jobs=2`.
CARGO := MAKEFLAGS= $(AROUND_CARGO) cargo
CARGO_BUILD_release := $(CARGO) build --release $(CRATES)
CARGO_BUILD_debug := $(CARGO) build --workspace --example test_features

.PHONY: programs
programs: $(BUILD)

# For the cross-build of packaging/tools/build-dist.
.PHONY: named-programs
named-programs:
	$(CARGO_BUILD_$(BUILD)) $(NAMES:%=--bin %)

# For builds beside other steps, whose lines would break up the progress bar. One crate can take minutes.
WITH_HEARTBEAT := AROUND_CARGO="CARGO_TERM_PROGRESS_WHEN=never packaging/tools/with-heartbeat Compiling"

# The base system needs only the small image builder, so it is built while the other binaries compile. If it needs
# sudo, the password is asked for first, because the compiler's output would hide the prompt.
.PHONY: programs-and-base
programs-and-base:
	@packaging/tools/check-machine $(if $(filter published,$(BUILD)),,build) $(or $(PACKAGE_SET),bake)
	@$(MAKE) $(WITH_HEARTBEAT) builder
	@packaging/tools/check-machine base
	@$(MAKE) $(WITH_HEARTBEAT) --jobs=2 programs base-disk

.PHONY: builder
builder: $(filter published,$(BUILD))
	$(if $(filter published,$(BUILD)),@:,$(CARGO_BUILD_$(BUILD)) --bin provision-image)

# The binaries of the published packages.
.PHONY: published
published: target/published/SHA256SUMS
	@echo "target/dist has $$(target/published/usr/bin/provision --version)"
target/published/SHA256SUMS: target/dist/SHA256SUMS
	cd target/dist && sha256sum --quiet --check SHA256SUMS
	rm -rf $(@D)
	for package in target/dist/*.deb; do dpkg-deb --extract "$$package" $(@D); done
	cp $< $@
target/dist/SHA256SUMS:
	$(error target/dist is missing; build it with `make dist`, or in less time with `make dist PGO=no`)

.PHONY: debug
debug:
	$(CARGO_BUILD_debug) --bin holdfast --bin provision --bin provision-image

# The tests and the programs that they run.
.PHONY: binaries
binaries: compiler
	@mkdir -p $(CARGO_TARGET_DIR)
	@$(CARGO) build $(TESTED_CRATES) --tests --message-format=json-render-diagnostics >$(ARTIFACTS)

# Also the examples, the benchmark and the drivers of the suites.
.PHONY: all-binaries
all-binaries: binaries
	@$(CARGO) build --workspace --tests --bins --examples

.PHONY: drivers runner s3-server
drivers:
	$(CARGO_BUILD_debug) --bin suites --bin kubernetes
runner: compiler
	@$(CARGO_BUILD_debug) --bin test-runner
s3-server:
	$(CARGO_BUILD_debug) --example s3_server

.PHONY: fmt
fmt: ## Check the formatting of the code
	cargo fmt --all --check

.PHONY: clippy
clippy: ## Check the code with clippy; a warning is an error
	cargo clippy --workspace --all-targets -- -D warnings

.PHONY: doc
doc: ## Build the API documentation, private items included; a warning is an error
	RUSTDOCFLAGS=-Dwarnings cargo doc --workspace --no-deps --document-private-items

.PHONY: shellcheck
shellcheck: ## Check all shell scripts
	@command -v shellcheck >/dev/null || packaging/tools/install-packages lint
	{ git grep --untracked -lE '^#!/(usr/)?bin/(env )?(ba)?sh' -- ':!*.*'; git ls-files '*.bash' '*.sh' .ci; } | \
	    xargs --max-args=12 --max-procs="$$(nproc)" shellcheck -x

.PHONY: deny
deny: ## Check the licences and sources of the dependencies
	@tests/tools/cargo-deny --locked check licenses sources bans

.PHONY: durations
durations: binaries ## Copy the times of the last test runs to tests/estimates.tsv
	@$(RUNNER) --artifacts $(ARTIFACTS) --update-table

.PHONY: manual
manual: binaries ## Regenerate the generated pages in docs/reference, and the schemas
	UPDATE_GOLDEN=1 tests/tools/cargo-test-named --workspace --lib --test it -- generated_reference_pages_are_current generated_schemas_are_current
	UPDATE_GOLDEN=1 tests/tools/cargo-test-named --workspace --lib -- schemas_of_the_builder_are_current
	UPDATE_GOLDEN=1 tests/tools/cargo-test-named --workspace --test it -- released_keys_keep_their_types

KUBERNETES ?= $(shell head -n 1 tests/kubernetes/releases)

.PHONY: bench-kubernetes
bench-kubernetes: etcd-stable drivers release ## Compare reads through the newest kube-apiserver, and their CPU time, with etcd's
	@tests/tools/build-kubernetes $(KUBERNETES)
	HOLDFAST_BIN=$(abspath $(CARGO_TARGET_DIR)/release/holdfast) $(CARGO_TARGET_DIR)/debug/kubernetes \
	    --releases $(KUBERNETES) --seconds 10 --compare 3

.PHONY: bench-all
bench-all: bench ## Also benchmark failovers, large histories and a cluster with 16 GiB; takes hours, and 55 GB of disk
	@$(CARGO_TARGET_DIR)/release/bench --housekeeping 1024 --keys 1000000 --revisions 5000000 --updates 3600000 \
	    --cluster 1024 --large 1638,16384 --only nothing

##@ Dependencies

# Tools that could not be installed as packages on this host (packaging/tools/unpack-programs). The user's own tools come
# first, except in tests, which need known versions.
export PATH := $(PATH):$(CURDIR)/target/programs/bin
test job ready: export PATH := $(CURDIR)/target/programs/bin:$(PATH)
test-%: export PATH := $(CURDIR)/target/programs/bin:$(PATH)

.PHONY: ready
ready: all-binaries ## Build and install all that `make test-all` needs
	@$(RUNNER) --artifacts $(ARTIFACTS) --tiers slow --setups-only

.PHONY: compiler
compiler:
	@packaging/tools/check-machine build

.PHONY: deps
deps: ## Install the Debian packages that building, baking and testing need
	@packaging/tools/install-packages test

.PHONY: deps-bake deps-inputs deps-platforms
deps-bake deps-inputs deps-platforms:
	@packaging/tools/install-packages $(@:deps-%=%)

.PHONY: etcd
etcd: ## Fetch or build real etcd and etcdctl, 3.4 to 3.8, for tests and comparisons: target/etcd
	@tests/tools/install-etcd

# The etcd that the tests of hosts and images run.
ETCD_RELEASE ?= 3.7

.PHONY: etcd-release
etcd-release:
	@tests/tools/install-etcd $(ETCD_RELEASE)

# Without the pre-release.
.PHONY: etcd-stable
etcd-stable:
	@tests/tools/install-etcd 3.4 3.5 3.6 3.7

.PHONY: kubeadm
kubeadm: ## Install kubeadm from conda-forge, unless it is in PATH or there is no micromamba: target/kubeadm
	@[ -x target/kubeadm/bin/kubeadm ] || command -v kubeadm >/dev/null || ! command -v micromamba >/dev/null || \
	    micromamba create --quiet --yes --prefix $(CURDIR)/target/kubeadm --channel conda-forge kubernetes-node

.PHONY: clients
clients: ## Install the clients that tests run, from PyPI and npm: target/clients
	@tests/tools/install-clients

.PHONY: grpc-clients
grpc-clients: ## Build h2spec and the Go and Java clients for the long tests: target/grpc-clients
	@tests/tools/install-grpc-clients

##@ Single jobs

# With SCENARIO=list or CHAIN=list, a script only prints names, and needs nothing.
ONLY_NAMES := $(filter list,$(SCENARIO) $(CHAIN))
# The setups of a job know only its own build and etcd.
CALLERS_CHOICES := $(if $(CALLERS_BUILD),programs) $(if $(filter-out file,$(origin ETCD_RELEASE)),etcd-release)

# Make exports the variables of its command line, such as SCENARIO. The scripts have their own use for this one.
unexport NAME

.PHONY: job
job: runner $(if $(ONLY_NAMES)$(filter yes,$(LIST)),,$(CALLERS_CHOICES)) ## Run the job NAME of tests/jobs.toml in the terminal; your variables override its own
	@$(if $(CALLERS_BUILD),BUILD=$(BUILD) CALLERS_BUILD=$(BUILD)) $(RUNNER) --job='$(NAME)' $(if $(ONLY_NAMES),--no-setups)

##@ Help

# $(call list-targets,N) prints the targets of the first N sections.
list-targets = awk -v sections=$(1) 'BEGIN { FS = ":.*\#\# " } \
    /^\#\#@ / { if (++section > sections) exit; printf "\n%s\n", substr($$0, 5) } \
    /^[a-z-]+:.*\#\# / { printf "  make %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: help
help: ## List the main targets
	@$(call list-targets,1)
	@printf '\n`make help-all` lists all targets.\n'

.PHONY: help-all
help-all: ## List all targets
	@$(call list-targets,99)
