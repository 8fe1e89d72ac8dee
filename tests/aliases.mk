# The make targets for the jobs of tests/jobs.toml. That file has their commands, and what they need.

##@ Single jobs

test-host: ## Set up a host in a container with systemd: SUITE=bookworm, trixie, jammy or noble
test-clusters: ## Set up clusters in containers, and adopt an etcd cluster
test-deploy: ## Deploy, change and repair a cluster over ssh, in containers
test-adoption: ## Adopt common etcd installations, and hand them back
test-cuts: ## Kill provision commands at random system calls, and check that they resume
test-reload: ## Set up a host with Ansible, and change it with systemctl reload, in a container
test-deb: ## Install, upgrade, remove and purge the packages in a container with systemd
test-container: ## Build a release's files, and run its container image with podman: alone, as three, as kubeadm's pod
test-image: ## Boot the baked image and test it; reports are in target/image-test
test-image-own: ## After `make image`, bake an image with added packages, files and a script through `packer build`, and boot it
test-image-raw: ## Check that the qcow2 and raw images have the same content
test-image-platforms: ## Boot the image with every disk controller, network card, file format and kind of seed
test-image-update: ## After `make image-cluster`, bake it on Debian 12 too, and move a VM of a cluster from that image to the default one
test-reproducible: ## Bake the single-node image and its base again, and check that the files are identical
test-suites: ## Run the etcd and Kubernetes suites against holdfast: SUITES=common,e2e,kubernetes TESTS=Lease SHARD=1/3
test-robustness: ## Run etcd's robustness suite, one scenario for each fault: FAULTS=Kill ROUNDS=5 SEED=1
test-kubernetes: ## Run kube-apiserver on one and three members under faults; its first build is slow
fuzz: ## Feed random bytes to every decoder, for FUZZ_SECONDS (default 600)
soak: ## Run the power loss, fault injection and random request tests for SOAK_SECONDS each (default 3600)

ALIASES := test-host test-clusters test-deploy test-adoption test-cuts test-reload test-deb test-container \
    test-image test-image-own test-image-raw test-image-platforms test-image-update test-reproducible \
    test-suites test-robustness test-kubernetes fuzz soak

# Make exports the variables of its command line, such as CHAIN, SCENARIO, SUITE, SHARD, FAULTS and SOAK_SECONDS. It does not
# export its own defaults.
.PHONY: $(ALIASES)
$(ALIASES): runner
	@BUILD=$(BUILD) SUITES=$(SUITES) KUBERNETES=$(KUBERNETES) \
	    $(RUNNER) --alias $@ $(if $(filter list,$(SCENARIO) $(CHAIN)),--no-setups)

.PHONY: test-image-cluster
test-image-cluster: image-cluster etcd-release ## Boot a cluster from the cluster image (20 minutes without KVM)
	@BUILD=$(BUILD) provision/tests/bake_and_boot/check cluster

.PHONY: test-selected-suites
test-selected-suites: ## Run only the tests listed in tests/suites/selection
	@$(MAKE) test-suites BRIEF=yes

##@ Sets of jobs

RUN_JOBS = @$(RUNNER) release --all-tiers
CONTAINER_JOBS := host- cluster- deploy-
IMAGE_JOBS := image-boot-published image-raw image-platforms-1

.PHONY: test-code test-hosts
test-code: binaries ## Run all Rust tests, short and long: unit, property, crash, interoperability with etcd, golden files
	$(RUN_JOBS) --rust-only $(TESTS)
test-hosts: binaries ## Test the single-node image, hosts and clusters in containers, and the packages
	$(RUN_JOBS) $(IMAGE_JOBS) $(CONTAINER_JOBS) package-
