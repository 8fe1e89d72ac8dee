# Other names for sets of the jobs in tests/jobs.toml. The test runner schedules them.
RUN_JOBS = @$(RUNNER) release --all-tiers
CONTAINER_JOBS := host- cluster- deploy-
IMAGE_JOBS := image-boot-published image-raw image-platforms-1

##@ Sets of jobs

.PHONY: test-hosts test-bootstrap test-baked test-hosts-and-build-suites ready-short prepare-short prepare-all
test-hosts: binaries ## Test the single-node image, hosts and clusters in containers, and the packages
	$(RUN_JOBS) $(IMAGE_JOBS) $(CONTAINER_JOBS) package-
test-bootstrap: binaries ## Run all container tests except those of the packages
	$(RUN_JOBS) $(CONTAINER_JOBS)
test-baked: binaries
	$(RUN_JOBS) $(IMAGE_JOBS)
test-hosts-and-build-suites: test-hosts suites robustness
ready-short: binaries
prepare-short: compiler
prepare-all: ready
