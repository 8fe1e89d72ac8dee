# `make help` lists the main targets. Recipes stay short: the logic is in the programs that they call.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO_TARGET_DIR ?= target
# Tools that could not be installed as packages on this host (packaging/tools/unpack-programs). The user's own tools come
# first, except in tests, which need known versions.
export PATH := $(PATH):$(CURDIR)/target/programs/bin
test ready: export PATH := $(CURDIR)/target/programs/bin:$(PATH)
test-%: export PATH := $(CURDIR)/target/programs/bin:$(PATH)
# The binaries for images, packages and host tests. BUILD=release is optimised. BUILD=debug, or trial, is the build of the
# tests, which compiles fastest. BUILD=published compiles nothing, and uses the files that `make dist` has written.
BUILD ?= release
ifeq ($(BUILD),trial)
override BUILD := debug
endif
$(if $(filter debug release published,$(BUILD)),,$(error BUILD is release, debug or published, not '$(BUILD)'))
PROGRAMS := $(CARGO_TARGET_DIR)/$(BUILD)
ifeq ($(BUILD),published)
PROGRAMS := target/published/usr/bin
# For the container tests, and for the drivers of the suites.
export RELEASE_DIR := $(CURDIR)/target/dist
export HOLDFAST_BIN := $(CURDIR)/$(PROGRAMS)/holdfast
endif
# PGO=yes builds the server with profile-guided optimisation.
WITH_PGO := $(filter-out no,$(PGO))
$(if $(and $(WITH_PGO),$(filter debug,$(BUILD))),$(error PGO=$(PGO) needs BUILD=release))
# The default for the targets with which people try the product out.
QUICK_BUILD := $(if $(WITH_PGO)$(filter-out file,$(origin BUILD)),$(BUILD),debug)
# Cargo derives features from the selected packages, and recompiles dependencies when they differ. So each profile
# always gets the same selection. The empty example test_features adds the features that the tests need.
CRATES := -p holdfast -p provision -p provision-image
TESTED_CRATES := --workspace --exclude test-drivers
# Without MAKEFLAGS, because Cargo would limit itself to the jobs of `make --jobs=2`.
CARGO := MAKEFLAGS= $(AROUND_CARGO) cargo
# For builds beside other steps, whose lines would break up the progress bar. One crate can take minutes.
WITH_HEARTBEAT := AROUND_CARGO="CARGO_TERM_PROGRESS_WHEN=never packaging/tools/with-heartbeat Compiling"
CARGO_BUILD_release := $(CARGO) build --release $(CRATES)
CARGO_BUILD_debug := $(CARGO) build --workspace --example test_features
PROVISION := $(PROGRAMS)/provision
IMAGES := target/images$(if $(filter debug,$(BUILD)),-to-try)$(if $(filter published,$(BUILD)),-published)
IMAGE := $(IMAGES)/holdfast-single.qcow2
CLUSTER_IMAGE := $(IMAGES)/holdfast-cluster.qcow2
# The etcd that the tests of hosts and images run.
ETCD_RELEASE ?= 3.7
ETCD_DIR := target/etcd/$(ETCD_RELEASE)
IMAGE_TEST := $(PROVISION) image test --etcdctl $(ETCD_DIR)/etcdctl
# Fails a test whose host or guest hangs. Container tests also have a timeout for each step.
WITH_TIMEOUT := tests/tools/with-timeout
# TESTS="watch:: lease::" selects tests by parts of their names. LIST=yes only prints the names.
ARTIFACTS := $(CARGO_TARGET_DIR)/test-artifacts.json
RUNNER = $(CARGO_TARGET_DIR)/debug/test-runner --artifacts $(ARTIFACTS) $(if $(filter yes,$(LIST)),--list)
# MINUTES counts from here, so that it includes the compiler.
STARTED := $(shell date --utc +%FT%TZ)
# SIGN=KEY signs images with an OpenSSH key.
# FORMATS=raw,vmdk,vhdx writes them in these formats too.
BAKE := --out $(IMAGES) --holdfast $(PROGRAMS)/holdfast $(if $(SIGN),--sign $(SIGN)) $(if $(FORMATS),--format $(FORMATS))
# The size limit applies only to optimised binaries.
PACKAGE = SOURCE_DATE_EPOCH=$${SOURCE_DATE_EPOCH:-$$(git log -1 --format=%ct)} \
    $(PROVISION) package --holdfast $(PROGRAMS)/holdfast --provision $(PROGRAMS)/provision \
    $(if $(filter release,$(BUILD)),--container-limit 15000000)
# $(call package,FORMAT,DIRECTORY) then removes the files of other commits, so that a pattern such as *.deb matches one.
package = earlier=$$(mktemp); trap 'rm $$earlier' EXIT; $(PACKAGE) --format $(1) --out $(2); \
    find $(2) -maxdepth 1 -type f \( -name 'holdfast[-_]*' -o -name 'etcd-v*' \) -not -cnewer $$earlier -delete
# For `make dist`: ARCH=arm64 cross-builds, and PORTABLE=no links with this machine's glibc instead of 2.28.
HOST_ARCH := $(subst x86_64,amd64,$(subst aarch64,arm64,$(shell uname -m)))
ARCH := $(HOST_ARCH)
PORTABLE := $(if $(filter release,$(BUILD)),yes,no)
DIST_TARGET_DIR := $(CARGO_TARGET_DIR)$(if $(filter-out no,$(PORTABLE)),/portable/$(HOST_ARCH))
WITH_DIST_TOOLCHAIN := $(if $(filter-out no,$(PORTABLE)),packaging/tools/with-toolchain $(HOST_ARCH))

# In .ci/run, the build itself runs clippy and rustdoc.
BUILD_HAS_LINTS := $(filter %/rustc-with-lints,$(RUSTC_WORKSPACE_WRAPPER))

##@ Main targets

.PHONY: run
run: ## Start a development member with etcd's defaults
	$(if $(WITH_PGO),packaging/tools/build-server,$(CARGO_BUILD_$(QUICK_BUILD)) --bin holdfast)
	$(CARGO_TARGET_DIR)/$(QUICK_BUILD)/holdfast

.PHONY: release
release: ## Build the release binaries: target/release
	$(CARGO_BUILD_release) $(if $(WITH_PGO),--bin provision --bin provision-image)
	$(if $(WITH_PGO),packaging/tools/build-server)

.PHONY: deb
deb: programs ## Build the Debian packages for hosts and for the image builder: target/deb
	@$(call package,deb,target/deb)

.PHONY: container
container: programs ## Build the container image, an OCI archive: target/oci
	@$(call package,container,target/oci)

.PHONY: image
image: programs-and-base ## Bake the single-node image: target/images/holdfast-single.qcow2
	@$(PROVISION) image build --image images/single $(BAKE)

# $(call mention-optimised,TARGET)
mention-optimised = $(if $(filter debug,$(QUICK_BUILD)),printf '%s\n' '' \
    'This server is not optimised: it is several times slower than the one that ships. To boot that one:' \
    '  make $(1)-stop && make dist && make BUILD=published $(1)',:)

.PHONY: appliance
appliance: ## Bake the single-node image, boot it, put and get a key through it
	@$(MAKE) BUILD=$(QUICK_BUILD) booted-image
	@$(call mention-optimised,appliance)

.PHONY: booted-image
booted-image: image
	@$(PROVISION) image start $(IMAGE)

# $(call stop-guests,SUBCOMMAND,WHAT) uses the newest build, because an older one may lack the subcommand.
stop-guests = program=$$(ls -t $(CARGO_TARGET_DIR)/{trial,release,debug}/provision 2>/dev/null | head -n 1 || true); \
    if [ -n "$$program" ]; then "$$program" image $(1); else echo "nothing is built, so no $(2) is running"; fi

.PHONY: appliance-stop
appliance-stop: ## Stop the appliance and keep its disk
	@$(call stop-guests,stop,appliance)

.PHONY: cluster
cluster: ## Bake the cluster image, boot three VMs from seeds, put and get a key through different members
	@$(MAKE) BUILD=$(QUICK_BUILD) booted-cluster
	@$(call mention-optimised,cluster)

.PHONY: booted-cluster
booted-cluster: image-cluster
	@$(PROVISION) image start-cluster $(CLUSTER_IMAGE)

.PHONY: cluster-stop
cluster-stop: ## Stop the three VMs and keep their disks
	@$(call stop-guests,stop-cluster,cluster)

# tests/jobs.toml defines the three tiers.
.PHONY: test
test: binaries ## Run the quick tests; they need only Rust and a C compiler. TESTS=watch:: selects, LIST=yes lists
	@$(RUNNER) quick $(TESTS)

.PHONY: test-all
test-all: binaries ## Also run what CI runs: comparisons with etcd, an image, a host and a cluster in containers
	@$(RUNNER) all $(TESTS)

.PHONY: test-release
test-release: binaries ## Run all other tests, on the published build; takes hours, or MINUTES=45 runs a slice
	@$(RUNNER) release $(if $(MINUTES),--minutes $(MINUTES) --since $(STARTED)) $(TESTS)

.PHONY: lint
lint: compiler fmt shellcheck $(if $(BUILD_HAS_LINTS),all-binaries,clippy doc) ## Check formatting, clippy, rustdoc and shellcheck; a warning is an error

.PHONY: bench
bench: etcd-stable release ## Benchmark against etcd on this machine; prints the tables in docs/reference/performance.md
	@cargo build --release -p test-drivers --bin bench
	@$(CARGO_TARGET_DIR)/release/bench --seconds 3 --keys 2000000 --value-bytes 3950 --chart $(CARGO_TARGET_DIR)/cpu-chart.svg

##@ Images, hosts and packages

.PHONY: dist
dist: $(if $(filter $(HOST_ARCH),$(ARCH)),native-dist,cross-dist) ## Build the files to publish, with PGO, for glibc 2.28: target/dist; ARCH=arm64 cross-builds target/dist-arm64

.PHONY: native-dist
native-dist: PROGRAMS := $(DIST_TARGET_DIR)/$(BUILD)
native-dist: PROVISION := $(DIST_TARGET_DIR)/$(BUILD)/provision
native-dist:
	@$(WITH_DIST_TOOLCHAIN) $(MAKE) CARGO_TARGET_DIR=$(DIST_TARGET_DIR) PGO=$(or $(PGO),$(if $(filter release,$(BUILD)),yes,no)) programs
	@$(call package,release,target/dist)

# Without PGO, whose training would run under emulation. The provisioner and the builder of this machine pack the files.
.PHONY: cross-dist
cross-dist: PROGRAMS := $(CARGO_TARGET_DIR)/portable/$(ARCH)/aarch64-unknown-linux-gnu/$(BUILD)
cross-dist: PROVISION := packaging/tools/with-toolchain $(ARCH) $(DIST_TARGET_DIR)/$(BUILD)/provision
cross-dist:
	$(if $(WITH_PGO),$(error PGO=$(PGO) does not work with ARCH=$(ARCH)))
	packaging/tools/with-toolchain $(ARCH) env $(CARGO_BUILD_$(BUILD)) --bin holdfast --bin provision --bin provision-image
	$(WITH_DIST_TOOLCHAIN) env $(CARGO_BUILD_$(BUILD)) --bin provision --bin provision-image
	@$(call package,release,target/dist-$(ARCH))

.PHONY: release-pgo
release-pgo: ## Build the binaries and the Debian packages with PGO; PGO=yes does this for other targets
	@$(MAKE) PGO=yes deb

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

.PHONY: test-image
test-image: etcd-release ## Boot the baked image and test it; reports are in target/image-test
	@$(WITH_TIMEOUT) 45m $(IMAGE_TEST) $(IMAGE)

.PHONY: test-image-own
test-image-own: deps-bake etcd-release ## After `make image`, bake an image with added packages, files and a script through `packer build`, and boot it
	@$(WITH_TIMEOUT) 40m provision/tests/images/bake-own-image $(IMAGES)/bake target/image-own
	@$(WITH_TIMEOUT) 60m $(IMAGE_TEST) target/image-own/out/company-etcd.qcow2 \
		--image "target/image-own/our image" --work target/image-own/test

.PHONY: test-image-raw
test-image-raw: image-raw ## Check that the qcow2 and raw images have the same content
	@qemu-img compare $(IMAGE) $(IMAGE:.qcow2=.raw)

.PHONY: test-image-platforms
test-image-platforms: deps-platforms image-formats ## Boot the image with every disk controller, network card, file format and kind of seed
	@$(WITH_TIMEOUT) 90m provision/tests/images/boot-on-platforms $(IMAGE) target/image-platforms

.PHONY: test-image-cluster
test-image-cluster: image-cluster etcd-release ## Boot a cluster from the cluster image (20 minutes without KVM)
	@$(WITH_TIMEOUT) 60m $(IMAGE_TEST) $(CLUSTER_IMAGE) --image images/cluster --work target/image-test-cluster

.PHONY: image-on-debian-12
image-on-debian-12: deps-bake
	@mkdir -p target/image-update/debian-12
	@printf '%s\n' 'name = "older"' 'like = "cluster"' 'system = "debian-12"' >target/image-update/debian-12/image.toml
	@$(PROVISION) image build --image target/image-update/debian-12 --out target/image-update --holdfast $(PROGRAMS)/holdfast

.PHONY: test-image-update
test-image-update: image-on-debian-12 ## After `make image-cluster`, bake it on Debian 12 too, and move three VMs from that image to the default one
	@$(WITH_TIMEOUT) 60m provision/tests/images/replace-image $(PROGRAMS) target/image-update/older.qcow2 $(CLUSTER_IMAGE) \
	    target/image-update/$(SCENARIO)

.PHONY: test-reproducible
test-reproducible: image ## Bake the single-node image and its base again, and check that the files are identical
	rm -rf target/reproducible
	@$(PROVISION) image build --image images/single --holdfast $(PROGRAMS)/holdfast \
	    --out target/reproducible --cache target/reproducible/cache
	@$(PROVISION) image diff $(IMAGES)/debian-13-base.qcow2 target/reproducible/debian-13-base.qcow2
	@$(PROVISION) image diff $(IMAGE) target/reproducible/holdfast-single.qcow2

.PHONY: test-host
test-host: programs ## Set up a host in a container with systemd: SUITE=bookworm, trixie, jammy or noble
	$(WITH_TIMEOUT) 60m provision/tests/hosts/bootstrap $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: test-other-host
test-other-host: programs ## Like `make test-host`, on another release (default: trixie)
	@SUITE=$${SUITE:-trixie} $(MAKE) test-host

.PHONY: test-clusters
test-clusters: programs etcd-release ## Set up clusters in containers, and adopt an etcd cluster
	@$(WITH_TIMEOUT) 60m provision/tests/clusters/chains $(PROVISION) $(PROGRAMS)/holdfast $(ETCD_DIR)/etcd target/container

.PHONY: test-deploy
test-deploy: programs etcd-release ## Deploy, change and repair a cluster over ssh, in containers
	$(CARGO_BUILD_debug) --example s3_server
	@S3_SERVER=$(CARGO_TARGET_DIR)/debug/examples/s3_server $(WITH_TIMEOUT) 60m provision/tests/deploy/chains $(PROVISION) $(PROGRAMS)/holdfast $(ETCD_DIR)/etcd target/container

.PHONY: test-adoption
test-adoption: programs etcd-stable ## Adopt common etcd installations, and hand them back
	@$(WITH_TIMEOUT) 60m provision/tests/hosts/adopt $(PROVISION) $(PROGRAMS)/holdfast target/etcd target/container

.PHONY: test-cuts
test-cuts: programs ## Kill provision commands at random system calls, and check that they resume
	@$(WITH_TIMEOUT) 60m provision/tests/hosts/interrupt $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: test-deb
test-deb: programs ## Install, upgrade, remove and purge the packages in a container with systemd
	@$(WITH_TIMEOUT) 60m provision/tests/packages/deb $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: test-reload
test-reload: programs ## Set up a host with Ansible, and change it with systemctl reload, in a container
	@$(WITH_TIMEOUT) 30m provision/tests/hosts/reload $(PROVISION) $(PROGRAMS)/holdfast target/container

.PHONY: test-container
test-container: programs etcd-release kubeadm ## Build a release's files, and run its container image with podman: alone, as three, as kubeadm's pod
	@$(WITH_TIMEOUT) 30m provision/tests/packages/container-image $(PROVISION) $(PROGRAMS)/holdfast $(ETCD_DIR)/etcdctl

##@ Code

.PHONY: programs
programs: $(BUILD)

# The base system needs only the small image builder, so it is built while the other binaries compile. It needs
# root; the password is asked for first, because the compiler's output would hide the prompt.
.PHONY: programs-and-base
programs-and-base:
	@packaging/tools/install-packages $(or $(PACKAGE_SET),bake)
	@$(MAKE) $(WITH_HEARTBEAT) builder
	@[ "$$(id -u)" = 0 ] || compgen -G '$(IMAGES)/*-base.qcow2' >/dev/null || sudo --validate
	@$(MAKE) $(WITH_HEARTBEAT) --jobs=2 programs base-disk

.PHONY: builder
builder: $(filter published,$(BUILD))
	$(if $(filter published,$(BUILD)),@:,$(CARGO_BUILD_$(BUILD)) --bin provision-image)

# The binaries of the published packages.
.PHONY: published
published: target/published/SHA256SUMS
target/published/SHA256SUMS: target/dist/SHA256SUMS
	cd target/dist && sha256sum --quiet --check SHA256SUMS
	rm -rf $(@D)
	for package in target/dist/*.deb; do dpkg-deb --extract "$$package" $(@D); done
	cp $< $@
target/dist/SHA256SUMS:
	$(error BUILD=published needs the files of `make dist`)

.PHONY: debug trial
debug:
	$(CARGO_BUILD_debug) --bin holdfast --bin provision --bin provision-image
trial: debug

# The tests and the programs that they run.
.PHONY: binaries
binaries: compiler
	@mkdir -p $(CARGO_TARGET_DIR)
	@$(CARGO) build $(TESTED_CRATES) --tests --message-format=json-render-diagnostics >$(ARTIFACTS)

# Also the examples, the benchmark and the drivers of the suites.
.PHONY: all-binaries
all-binaries: binaries
	@$(CARGO) build --workspace --tests --bins --examples

.PHONY: drivers
drivers: $(filter published,$(BUILD))
	$(CARGO_BUILD_debug) --bin holdfast --bin suites --bin kubernetes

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
	{ git grep --untracked -lE '^#!/(usr/)?bin/(env )?(ba)?sh' -- ':!*.*'; git ls-files '*.bash' '*.sh' .ci; } | xargs shellcheck -x

.PHONY: deny
deny: ## Check the licences and sources of the dependencies
	@tests/tools/cargo-deny --locked check licenses sources bans

.PHONY: durations
durations: binaries ## Copy the results of the last `make test` and `make test-all` to tests/results.tsv
	@$(RUNNER) all --update-table

.PHONY: manual
manual: binaries ## Regenerate the generated pages in docs/reference
	UPDATE_GOLDEN=1 tests/tools/cargo-test-named --workspace --lib --test it -- generated_reference_pages_are_current

.PHONY: test-code
test-code: binaries ## Run all Rust tests, short and long: unit, property, crash, interoperability with etcd, golden files
	@$(RUNNER) release --all-tiers --rust-only $(TESTS)

SUITES ?= common,e2e,kubernetes
comma := ,

.PHONY: test-suites
test-suites: etcd-stable drivers suites ## Run the etcd and Kubernetes suites against holdfast: SUITES=common,e2e,kubernetes TESTS=Lease SHARD=1/3
	$(CARGO_TARGET_DIR)/debug/suites --suites $(SUITES) $(if $(SHARD),--shard $(SHARD)) $(TESTS)

.PHONY: test-selected-suites
test-selected-suites: etcd-stable drivers suites ## Run only the tests listed in tests/suites/selection
	$(CARGO_TARGET_DIR)/debug/suites --suites $(SUITES) --selection tests/suites/selection --limit 300 --limit-of-all 1800

.PHONY: suites
suites:
	@tests/tools/build-suites $(subst $(comma), ,$(SUITES))

ROBUSTNESS := tests/tools/run-robustness $(or $(HOLDFAST_BIN),$(CARGO_TARGET_DIR)/debug/holdfast)

.PHONY: test-robustness
test-robustness: etcd-stable drivers robustness ## Run etcd's robustness suite, one scenario for each fault: FAULTS=Kill ROUNDS=5 SEED=1
	$(ROBUSTNESS) -mixed -faults '$(FAULTS)' -rounds $(or $(ROUNDS),1) -seed $(or $(SEED),$$RANDOM)

.PHONY: test-selected-robustness
test-selected-robustness: etcd-stable drivers robustness
	$(WITH_TIMEOUT) 20m $(ROBUSTNESS) -faults '^(Grow|GrowAndShrink|KillLeader|KillAll)$$' -light

.PHONY: robustness
robustness:
	@tests/tools/build-suites robustness

NEWEST_KUBERNETES := 1.37.3
PREVIOUS_KUBERNETES := 1.36.8
KUBERNETES ?= $(NEWEST_KUBERNETES),$(PREVIOUS_KUBERNETES)

.PHONY: test-kubernetes
test-kubernetes: etcd-stable drivers kube-apiserver ## Run kube-apiserver on one and three members under faults; its first build is slow
	$(CARGO_TARGET_DIR)/debug/kubernetes --releases $(KUBERNETES)

.PHONY: kube-apiserver
kube-apiserver:
	@for release in $(subst $(comma), ,$(KUBERNETES)); do tests/tools/build-kubernetes $$release; done

.PHONY: bench-kubernetes
bench-kubernetes: etcd-stable drivers release ## Compare CPU time with etcd's under the newest kube-apiserver
	@tests/tools/build-kubernetes $(firstword $(subst $(comma), ,$(KUBERNETES)))
	HOLDFAST_BIN=$(abspath $(CARGO_TARGET_DIR)/release/holdfast) $(CARGO_TARGET_DIR)/debug/kubernetes \
	    --releases $(firstword $(subst $(comma), ,$(KUBERNETES))) --seconds 20 --compare 3

.PHONY: fuzz
fuzz: ## Feed random bytes to every decoder, for FUZZ_SECONDS (default 600)
	FUZZ_SECONDS=$${FUZZ_SECONDS:-600} FUZZ_SEED=$${FUZZ_SEED:-$$RANDOM} cargo test --release -p holdfast --test fuzz

.PHONY: soak
soak: etcd-stable ## Run the power loss, fault injection and random request tests for SOAK_SECONDS each (default 3600)
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    tests/tools/cargo-test-named --release -p storage --test it -- --nocapture a_crash_at_any_call
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    tests/tools/cargo-test-named --release -p storage --lib -- --nocapture synced_records_survive_a_crash
	SOAK_SECONDS=$${SOAK_SECONDS:-3600} SOAK_SEED=$${SOAK_SEED:-$$RANDOM} \
	    tests/tools/cargo-test-named --release -p simulator -- --nocapture invariants_hold_under_random_faults
	TROUBLE_SECONDS=$${SOAK_SECONDS:-3600} TEST_SEED=$${SOAK_SEED:-$$RANDOM} \
	    tests/tools/cargo-test-named --workspace --test it -- --nocapture _consistent_under_
	TEST_WORLDS=$$(($${SOAK_SECONDS:-3600} / 10 + 1)) TEST_SEED=$${SOAK_SEED:-$$RANDOM} \
	    tests/tools/cargo-test-named --workspace --test it -- --nocapture random_requests_match_etcd

.PHONY: bench-all
bench-all: bench ## Also benchmark failovers, large histories and a cluster with 16 GiB; takes hours, and 55 GB of disk
	@$(CARGO_TARGET_DIR)/release/bench --housekeeping 1024 --keys 1000000 --revisions 5000000 --updates 3600000 \
	    --cluster 1024 --large 1638,16384 --only nothing

##@ Dependencies

.PHONY: ready
ready: all-binaries ## Build and install all that `make test-all` needs
	@$(RUNNER) all --setups-only

.PHONY: compiler
compiler:
	@command -v "$${CC:-cc}" >/dev/null || packaging/tools/install-packages --no-prompt build || \
	    { echo "the build needs a C compiler; install gcc or clang, then run this again" >&2; exit 1; }

.PHONY: deps
deps: ## Install the Debian packages that building, baking and testing need
	@packaging/tools/install-packages test

.PHONY: deps-bake deps-inputs deps-platforms
deps-bake deps-inputs deps-platforms:
	@packaging/tools/install-packages $(@:deps-%=%)

.PHONY: etcd
etcd: ## Fetch or build real etcd and etcdctl, 3.4 to 3.8, for tests and comparisons: target/etcd
	@tests/tools/install-etcd

.PHONY: etcd-release
etcd-release:
	@tests/tools/install-etcd $(ETCD_RELEASE)

# Without the pre-release.
.PHONY: etcd-stable
etcd-stable:
	@tests/tools/install-etcd 3.4 3.5 3.6 3.7

# The client for the appliance's smoke test.
.PHONY: etcdctl
etcdctl:
	@tests/tools/install-etcd any-3.5

.PHONY: kubeadm
kubeadm: ## Install kubeadm from conda-forge, unless it is in PATH or there is no micromamba: target/kubeadm
	@[ -x target/kubeadm/bin/kubeadm ] || command -v kubeadm >/dev/null || ! command -v micromamba >/dev/null || \
	    micromamba create --quiet --yes --prefix $(CURDIR)/target/kubeadm --channel conda-forge kubernetes-node

.PHONY: clients
clients: ## Install the clients that tests run, from PyPI and npm: target/clients
	@tests/tools/install-clients

.PHONY: grpc-clients
grpc-clients: ## Build h2spec and the Go and Java gRPC clients for the long tests: target/grpc-clients
	@tests/tools/install-grpc-clients

include tests/aliases.mk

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
