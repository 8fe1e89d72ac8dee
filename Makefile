# `make help` tells what can be made. Recipes are short: what is done lies in the programs they call.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO_TARGET_DIR ?= target
# Programs that could not be installed beside the host's packages (packaging/tools/unpack-programs).
export PATH := $(CURDIR)/target/programs/bin:$(PATH)
# What is baked and tried: the programs that ship, with BUILD=debug those that the tests were built with, or with
# BUILD=trial those that take the least time to compile.
BUILD ?= release
PROGRAMS := $(CARGO_TARGET_DIR)/$(BUILD)
CRATES := -p holdfast -p provision -p provision-image
PROVISION := $(PROGRAMS)/provision
IMAGES := target/images$(if $(filter debug,$(BUILD)),-of-tests)$(if $(filter trial,$(BUILD)),-to-try)
IMAGE := $(IMAGES)/holdfast-single.qcow2
CLUSTER_IMAGE := $(IMAGES)/holdfast-cluster.qcow2
# A host or guest that stands still ends the test that waits for it. Of containers each step has a limit, too.
WITH_TIMEOUT := tests/tools/with-timeout
# Records durations; `tests/tools/timed --report` prints them.
TIMED := tests/tools/timed
# SIGN=KEY signs what is baked, with a key of OpenSSH's.
BAKE := --out $(IMAGES) --holdfast $(PROGRAMS)/holdfast $(if $(SIGN),--sign $(SIGN))

# What is built once gains nothing by notes for a next time.
ifdef CI
export CARGO_INCREMENTAL := 0
endif
# Where clippy compiles the tests, it has checked them (.ci/run).
BUILT_BY_CLIPPY := $(filter clippy-driver,$(RUSTC_WORKSPACE_WRAPPER))

##@ Main commands

.PHONY: appliance
appliance: ## Bake the single-node image, boot it, put and get a key through it
	@$(MAKE) deps-bake etcdctl
	@$(MAKE) BUILD=$(if $(filter file,$(origin BUILD)),trial,$(BUILD)) booted-image

.PHONY: booted-image
booted-image: image
	@$(PROVISION) image start $(IMAGE)

# Nothing is compiled beside tests, which watch the clock.
.PHONY: test
test: ready ## Each part of the product, in 15 minutes on two processors: the short tests, and a host in a container
	@$(TIMED) "short tests" tests/tools/run-tests short
	@BRIEF=yes $(TIMED) "a host in a container" $(MAKE) BUILD=debug test-host

.PHONY: test-all
test-all: ready grpc-clients ## The other tests: long ones, hosts and images, and chosen tests of etcd and Kubernetes
	@$(TIMED) "long tests" tests/tools/run-tests long
	@$(TIMED) "images and other hosts" $(MAKE) BUILD=debug test-hosts
	@$(TIMED) "suites of etcd and Kubernetes" $(MAKE) test-selected-suites
	@$(TIMED) "robustness suite of etcd" $(MAKE) test-selected-robustness

.PHONY: lint
lint: deps fmt ## Formatting and clippy; a warning is an error
	@$(TIMED) "clippy" $(MAKE) clippy

##@ The appliance and its image

.PHONY: appliance-stop
appliance-stop: ## Stop the appliance; its disk stays
	@for program in $(CARGO_TARGET_DIR)/{trial,release,debug}/provision; do \
	    if [ -x "$$program" ]; then exec "$$program" image stop; fi; \
	done; echo "nothing was built, so no appliance runs"

.PHONY: appliance-remove
appliance-remove: appliance-stop ## Stop the appliance and remove its disk with all keys
	rm -rf target/appliance

.PHONY: image
image: programs ## Bake the single-node image: target/images/holdfast-single.qcow2
	@$(PROVISION) image build --image images/single $(BAKE)

.PHONY: image-cluster
image-cluster: programs ## Bake the image for hosts of clusters: target/images/holdfast-cluster.qcow2
	@$(PROVISION) image build --image images/cluster $(BAKE)

.PHONY: image-raw
image-raw: programs ## The single-node image in its raw form too
	@$(PROVISION) image build --image images/single $(BAKE) --raw

.PHONY: image-base
image-base: programs ## Make only the base system of the image
	@$(PROVISION) image base --out $(IMAGES)

.PHONY: image-inputs
image-inputs: programs ## Lay ready what `packer build packer/image` carries into the guest
	@$(PROVISION) image inputs --image images/single $(BAKE)

.PHONY: test-image
test-image: ## Boot the baked image and prove it; reports in target/image-test
	@$(WITH_TIMEOUT) 45m $(PROVISION) image test $(IMAGE)

.PHONY: test-image-raw
test-image-raw: image-raw ## Compare both forms of the single-node image
	@qemu-img compare $(IMAGE) $(IMAGE:.qcow2=.raw)

.PHONY: test-image-cluster
test-image-cluster: image-cluster ## Make a cluster of guests of its image: 20 minutes without KVM, before each release
	@$(WITH_TIMEOUT) 60m $(PROVISION) image test $(CLUSTER_IMAGE) --image images/cluster --work target/image-test-cluster

.PHONY: test-reproducible
test-reproducible: image ## Bake the single-node image a second time, from its base on: it must have the same files
	rm -rf target/reproducible
	@$(PROVISION) image build --image images/single --holdfast $(PROGRAMS)/holdfast \
	    --out target/reproducible --cache target/reproducible/cache
	@$(PROVISION) image diff $(IMAGES)/debian-12-base.qcow2 target/reproducible/debian-12-base.qcow2
	@$(PROVISION) image diff $(IMAGE) target/reproducible/holdfast-single.qcow2

# An emulated guest keeps one processor busy, containers the other. The longest come first.
.PHONY: test-hosts
test-hosts: deps etcd programs ## Bake the single-node image and test it, hosts and clusters of them, and the package
	@$(MAKE) --jobs=2 test-baked test-clusters test-adoption test-cuts test-other-host test-deb

.PHONY: test-baked
test-baked:
	@$(TIMED) "an image is baked" $(MAKE) image
	@$(TIMED) "and tested" $(MAKE) test-image test-image-raw

.PHONY: test-host
test-host: programs ## Set up a host in a container with systemd: SUITE=bookworm, trixie, jammy or noble
	$(WITH_TIMEOUT) 60m provision/tests/bootstrap-in-container $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: test-bootstrap
test-bootstrap: test-other-host test-clusters test-adoption test-cuts ## All container tests but that of the package

.PHONY: test-other-host
test-other-host: programs ## A host of another release than that of `make test-host`
	@SUITE=$${SUITE:-trixie} $(TIMED) "a host" $(MAKE) test-host

.PHONY: test-clusters
test-clusters: programs etcd ## Set up clusters of hosts in containers, and take over those of etcd
	@$(TIMED) "clusters of hosts" $(WITH_TIMEOUT) 60m provision/tests/cluster-in-containers $(PROVISION) $(PROGRAMS)/holdfast target/etcd/3.5/etcd target/container

.PHONY: test-adoption
test-adoption: programs etcd ## Adopt etcd as people have set it up, and hand it back
	@$(TIMED) "adoption" $(WITH_TIMEOUT) 60m provision/tests/adopt-in-container $(PROVISION) $(PROGRAMS)/holdfast target/etcd target/container

.PHONY: test-cuts
test-cuts: programs ## Interrupt commands at any call
	@$(TIMED) "interrupted commands" $(WITH_TIMEOUT) 60m provision/tests/interrupt-in-container $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: deb
deb: programs ## Make the Debian packages, one for hosts and one with the image builder: target/deb
	SOURCE_DATE_EPOCH=$${SOURCE_DATE_EPOCH:-$$(git log -1 --format=%ct)} \
	    $(PROVISION) package --holdfast $(PROGRAMS)/holdfast --out target/deb

.PHONY: test-deb
test-deb: programs ## Install, upgrade, remove and purge the packages in a container with systemd
	@$(TIMED) "the Debian package" $(WITH_TIMEOUT) 60m provision/tests/package-in-container $(PROVISION) $(PROGRAMS)/holdfast target/container

##@ The code

.PHONY: release
release: ## Build the server, the provisioner and the image builder; QUICK=yes takes a third of the time, for a slower server
	$(if $(QUICK),cargo build --release -p holdfast,packaging/tools/build-server)
	cargo build --release -p provision -p provision-image

.PHONY: programs
programs: $(if $(filter debug,$(BUILD)),binaries,$(BUILD))

.PHONY: trial
trial:
	cargo build --profile trial $(CRATES)

# As the tests are built: `cargo build` chooses other features and would compile everything a second time.
.PHONY: binaries
binaries:
	@cargo test --workspace --no-run

.PHONY: fmt
fmt: ## Check the formatting of the code
	cargo fmt --all --check

.PHONY: clippy
clippy: $(if $(BUILT_BY_CLIPPY),ready) ## Check the code with clippy; a warning is an error
	$(if $(BUILT_BY_CLIPPY),,cargo clippy --workspace --all-targets -- -D warnings)

# Many tests wait for members, so one more runs than there are processors.
.PHONY: test-code
test-code: grpc-clients ## All tests of the code, short and long: unit, property, crash, interchange with real etcd, golden files
	tests/tools/run-tests all

SUITES ?= common,e2e,kubernetes
comma := ,

.PHONY: test-suites
test-suites: etcd binaries suites ## The tests of etcd and Kubernetes, with holdfast as etcd: SUITES=common,e2e,kubernetes TESTS=Lease
	$(CARGO_TARGET_DIR)/debug/suites --suites $(SUITES) $(TESTS)

# What fits a quarter of an hour on two processors, the build of the suites included.
.PHONY: test-selected-suites
test-selected-suites: etcd binaries suites ## Those of them that tests/suites/selection names
	$(CARGO_TARGET_DIR)/debug/suites --suites $(SUITES) --selection tests/suites/selection --limit 120 --limit-of-all 600

.PHONY: suites
suites:
	@tests/tools/build-suites $(subst $(comma), ,$(SUITES))

ROBUSTNESS := tests/tools/run-robustness $(or $(HOLDFAST_BIN),$(CARGO_TARGET_DIR)/debug/holdfast)

.PHONY: test-robustness
test-robustness: etcd binaries robustness ## etcd's robustness suite, one scenario for each fault: FAULTS=Kill ROUNDS=5 SEED=1
	$(ROBUSTNESS) -mixed -faults '$(FAULTS)' -rounds $(or $(ROUNDS),1) -seed $(or $(SEED),$$RANDOM)

.PHONY: test-selected-robustness
test-selected-robustness: etcd binaries robustness
	$(WITH_TIMEOUT) 10m $(ROBUSTNESS) -faults '^(Grow|GrowAndShrink|KillLeader|KillAll)$$' -light

.PHONY: robustness
robustness:
	@tests/tools/build-suites robustness

# Of the newest two releases of Kubernetes.
KUBERNETES ?= 1.37.3,1.36.8

.PHONY: test-kubernetes
test-kubernetes: etcd binaries ## A real kube-apiserver on one and three members that fail; builds it first, which takes long
	@for release in $(subst $(comma), ,$(KUBERNETES)); do tests/tools/build-kubernetes $$release; done
	$(CARGO_TARGET_DIR)/debug/kubernetes --releases $(KUBERNETES)

.PHONY: bench-kubernetes
bench-kubernetes: etcd binaries release ## The store's processor time beside etcd's under the newest of these kube-apiservers
	@tests/tools/build-kubernetes $(firstword $(subst $(comma), ,$(KUBERNETES)))
	HOLDFAST_BIN=$(abspath $(CARGO_TARGET_DIR)/release/holdfast) $(CARGO_TARGET_DIR)/debug/kubernetes \
	    --releases $(firstword $(subst $(comma), ,$(KUBERNETES))) --seconds 20 --compare 3

.PHONY: fuzz
fuzz: ## Feed random bytes to every decoder, for FUZZ_SECONDS (default 600)
	FUZZ_SECONDS=$${FUZZ_SECONDS:-600} FUZZ_SEED=$${FUZZ_SEED:-$$RANDOM} cargo test --release -p holdfast --test fuzz

.PHONY: soak
soak: etcd ## Power losses, members in trouble, random requests, for SOAK_SECONDS each (default 3600)
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    cargo test --release -p storage --test crash -- --nocapture a_crash_at_any_call
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    cargo test --release -p storage --lib -- --nocapture what_was_synced_survives_a_crash
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    cargo test --release -p holdfast-tests --test sim -- --nocapture promises_hold
	cargo test --workspace --no-run
	TROUBLE_SECONDS=$${SOAK_SECONDS:-3600} TEST_SEED=$${SOAK_SEED:-$$RANDOM} \
	    cargo test -p holdfast-tests --test it -- --nocapture tell_the_truth_in_trouble
	TEST_WORLDS=$$(($${SOAK_SECONDS:-3600} / 10 + 1)) TEST_SEED=$${SOAK_SEED:-$$RANDOM} \
	    cargo test -p holdfast-tests --test it -- --nocapture random_requests_are_answered

.PHONY: bench
bench: etcd release ## Measure against real etcd on this machine: the table of docs/performance.md
	@cargo build --release -p holdfast-tests --bin bench
	@$(CARGO_TARGET_DIR)/release/bench --seconds 3

.PHONY: bench-all
bench-all: bench ## Also failovers, large histories, starts with many keys; takes hours
	@$(CARGO_TARGET_DIR)/release/bench --housekeeping 1024 --keys 1000000 --revisions 5000000 --updates 3600000 \
	    --cluster 1024 --only nothing

.PHONY: run
run: ## Start a development member with etcd's defaults
	cargo run --release -p holdfast

##@ What is needed

# Downloads and builds of others leave processors idle, which the compiler uses.
.PHONY: ready
ready: deps
	@$(TIMED) "compiling, and getting what the tests need" $(MAKE) --jobs=2 etcd clients binaries

.PHONY: deps
deps: ## Install the Debian packages that building, baking and testing need
	@packaging/tools/install-packages test

.PHONY: deps-bake
deps-bake:
	@packaging/tools/install-packages bake

.PHONY: etcd
etcd: ## Fetch or build real etcd and etcdctl, 3.4 to 3.8, for tests and comparisons: target/etcd
	@tests/tools/install-etcd

# What the appliance is tried with.
.PHONY: etcdctl
etcdctl:
	@tests/tools/install-etcd any-3.5

.PHONY: clients
clients: ## Install the clients that tests run, from PyPI and npm: target/clients
	@tests/tools/install-clients

.PHONY: grpc-clients
grpc-clients: ## Build h2spec and callers in Go and Java for the long tests: target/grpc-clients
	@tests/tools/install-grpc-clients

.PHONY: help
help: ## This list
	@awk 'BEGIN { FS = ":.*## " } \
	    /^##@ / { printf "\n%s\n", substr($$0, 5) } \
	    /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
