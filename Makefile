# `make demo` shows disttrain, `make test` tests it, and `make help` lists the other targets.
PYTHON ?= python3
NODES ?= 1
TRIALS ?= 20
# Tests that run at the same time. This is one more than two cores because most tests spend time waiting.
JOBS ?= 3
# Training jobs on the cluster keep a core each busy.
CLUSTER_JOBS ?= 2
# The cases to run in each layer. `make test-all` selects all of them.
CASES ?= not more
# The torch versions that `make test-all` tests in addition to the one in uv.lock.
TORCH_VERSIONS ?= 2.14 2.16
# Further pytest options, such as --durations=20.
PYTEST_OPTIONS ?=
# The folders that contain API server and cluster tests. Collecting the others would import torch in every worker.
CLUSTER_TESTS := tests/e2e tests/integration/apiserver tests/unit/cli tests/unit/dev tests/unit/helm
PY := .venv/bin/python
PYTEST = $(PY) -m pytest -q -n $(JOBS) $(PYTEST_OPTIONS)
STEP = @printf '\n==> [%s] %s\n' "$$(date +%H:%M:%S)"
export OMP_NUM_THREADS ?= 1
# Else every process that a test or an agent starts compiles our modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help
help: ## this list
	@awk -F':.*## ' '/^[a-z-]+:.*## /{printf "  %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.venv/bin/uv:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "Python 3.11 or newer is required: make PYTHON=/path/to/python3.11 ..."; exit 2; }
	@$(PYTHON) -c 'import ensurepip, venv' || { echo "Python's venv module is missing: apt-get install python3-venv"; exit 2; }
	@$(PYTHON) -m venv --clear .venv
	@$(PY) -m pip install --quiet --disable-pip-version-check uv==0.13.15

# Installs the given extras at the versions and checksums in uv.lock. Unlike `uv sync`, this uses the machine's package index.
define install_locked
@.venv/bin/uv export --quiet --frozen --no-emit-project $(1) --output-file .venv/requirements.txt
@cd .venv && bin/uv pip install --quiet --python bin/python --no-deps --require-hashes $(2) --requirements requirements.txt
@.venv/bin/uv pip install --quiet --python $(PY) --no-deps --editable .
@touch $@
endef

.venv/.demo-ready: pyproject.toml uv.lock | .venv/bin/uv
	$(STEP) "virtual environment (.venv) for the CLI and the local cluster"
	$(call install_locked,--extra demo)

.venv/.ready: pyproject.toml uv.lock | .venv/bin/uv
	$(STEP) "virtual environment (.venv) with torch and the test tools (6 GB)"
	@test -e $@ || $(PY) -m dev.room
	$(call install_locked,--all-extras,--compile-bytecode)
	@touch .venv/.demo-ready

.PHONY: setup
setup: .venv/.ready ## create the virtual environment with everything, including torch

.PHONY: lock
lock: .venv/.demo-ready ## update uv.lock and dev/locks/ (OPTIONS='--upgrade-package torch')
	@$(PY) -m dev.lock $(OPTIONS)

.PHONY: demo
demo: .venv/.demo-ready ## start a cluster, install the operator, train a model and kill a worker
	@$(PY) -m dev.demo

.PHONY: test
test: check test-local test-cluster ## every layer from pure functions to real containers
	$(STEP) "all layers passed"

.PHONY: test-all
test-all: ## every case, plus Kubernetes 1.37, the CUDA image and other torch versions: about two hours
	@$(MAKE) --no-print-directory test CASES='more or not more'
	@$(MAKE) --no-print-directory accuracy test-torch-versions test-release

.PHONY: check
check: setup ## format, lint, types, import contracts
	$(STEP) "ruff, mypy, import contracts"
	@.venv/bin/ruff format --check --quiet . && .venv/bin/ruff check --quiet .
	@.venv/bin/mypy
	@.venv/bin/mypy dev --explicit-package-bases
	@.venv/bin/lint-imports

.PHONY: test-local
test-local: setup ## test-fast and test-torch in one run
	$(STEP) "unit tests and tests with real gloo processes"
	@$(PYTEST) --dist worksteal -m 'not server and not cluster and not accuracy and ($(CASES))'

.PHONY: test-fast
test-fast: setup ## pure, in-memory and loopback tests
	@$(PYTEST) -m 'not torch and not server and not cluster and ($(CASES))'

.PHONY: explore
explore: setup ## property tests with new random examples, 30 times as many: not part of `make test`
	$(STEP) "property tests, 3,000 random examples each"
	@HYPOTHESIS_PROFILE=explore $(PY) -m pytest -q -x -m 'hypothesis and not torch and not server and not cluster'

.PHONY: explore-meshes
explore-meshes: setup ## other grids of ranks, 10 times as many: a quarter of an hour, not part of `make test` (SEED=…)
	$(STEP) "meshes drawn from a seed"
	DISTTRAIN_MESHES=10 DISTTRAIN_MESHES_SEED=$(or $(SEED),$(shell date +%s)) $(PY) -m pytest -q -m torch tests/integration/gloo/strategies/test_matrix.py -k mesh

.PHONY: test-torch
test-torch: setup ## real gloo processes
	@$(PYTEST) -m 'torch and not accuracy and ($(CASES))'

.PHONY: test-torch-versions
test-torch-versions: .venv/bin/uv ## recovery and the main strategies on the oldest and newest supported torch
	@.venv/bin/uv venv --quiet --allow-existing --python $(PY) .venv/other-torch
	@.venv/bin/uv export --quiet --frozen --no-hashes --all-extras --prune torch --output-file .venv/other-torch/requirements.txt
	@for version in $(TORCH_VERSIONS); do \
		echo "torch $$version" && \
		.venv/bin/uv pip install --quiet --python .venv/other-torch --requirements .venv/other-torch/requirements.txt "torch==$$version.*" && \
		.venv/other-torch/bin/python -m pytest -q -n $(JOBS) -m 'not more' tests/integration/gloo/strategies \
			tests/integration/gloo/recovery/test_regroup.py tests/integration/gloo/recovery/test_timeouts.py || exit 1; \
	done

.PHONY: accuracy
accuracy: setup ## asynchronous strategies beside the spread of five synchronous seeds; part of `make test-all`
	@$(PY) -m pytest -q -m accuracy

.PHONY: test-cluster
test-cluster: NODES = 2
test-cluster: setup install ## real API servers, kubelets, containers and volumes on two nodes
	$(STEP) "tests with their own API servers, and tests that disrupt the cluster"
	@$(PYTEST) --dist loadgroup -m '(server and not cluster or disruptive) and ($(CASES))' $(CLUSTER_TESTS)
	$(STEP) "tests on the cluster"
	@$(PYTEST) -n $(CLUSTER_JOBS) --maxschedchunk 1 -m 'cluster and not disruptive and ($(CASES))' $(CLUSTER_TESTS)

.PHONY: test-release
test-release: ## the cluster tests on Kubernetes 1.37 with the CUDA image; replaces the local cluster
	@$(MAKE) --no-print-directory cluster-down
	@DISTTRAIN_KUBERNETES=1.37 TORCH_VARIANT=cuda $(MAKE) --no-print-directory test-cluster
	@$(MAKE) --no-print-directory cluster-down

.PHONY: cluster-up
cluster-up: .venv/.demo-ready ## start Kubernetes on this machine (NODES=2; DISTTRAIN_KUBERNETES=1.37 compiles that version)
	@$(PY) -m dev.cluster up --nodes $(NODES)

.PHONY: cluster-down
cluster-down: ## end it; nothing else is touched
	@test ! -e .venv/.demo-ready || $(PY) -m dev.cluster down

.PHONY: cluster-status
cluster-status: .venv/.demo-ready ## what runs
	@$(PY) -m dev.cluster status

.PHONY: image-load
image-load: .venv/.demo-ready ## build both images and load them into the cluster
	@$(PY) -m dev.cluster image-build
	@$(PY) -m dev.cluster image-load

.PHONY: install
install: cluster-up image-load ## the operator, by Helm
	@$(PY) -m dev.install

.PHONY: bench-setup
bench-setup: .venv/.demo-ready ## time and disk of the first `make demo` against an older commit, then `make test`: over an hour
	@$(PY) -m benchmarks.first_run $(OPTIONS)

.PHONY: bench-scale
bench-scale: setup cluster-up ## 1,000 jobs of 4 pods on KWOK: time, memory, writes
	@$(PY) -m benchmarks.scale

.PHONY: bench-recovery
bench-recovery: setup ## SIGKILL to the next new step, beside torchrun and torchft: an hour (QUICK=1: minutes)
	@$(PY) -m benchmarks.recovery $(if $(QUICK),--quick,--trials $(TRIALS))

.PHONY: bench-pods
bench-pods: setup ## a pod deleted by force to the next new step, beside JobSet and a plain Indexed Job (TRIALS=20)
	@$(PY) -m benchmarks.recovery.pods --trials $(TRIALS)

.PHONY: bench-trace
bench-trace: setup ## goodput under a Poisson trace of faults, beside torchrun and torchft: more than an hour
	@$(PY) -m benchmarks.recovery.trace

.PHONY: bench-hang
bench-hang: setup ## a rank that hangs, in four ways, until its agent notices, then 100,000 steps without a false alarm (TRIALS=20)
	@$(PY) -m benchmarks.recovery.hang --trials $(TRIALS)

.PHONY: bench-soak
bench-soak: setup ## 1,000 recoveries in a row: does anything grow?
	@$(PY) -m benchmarks.recovery.soak

.PHONY: bench-stall
bench-stall: setup ## how long training waits for a checkpoint, beside tuned DCP and torch.save
	@$(PY) -m benchmarks.checkpoint_stall

.PHONY: bench-strategies
bench-strategies: setup ## bytes, time, memory, accuracy of every strategy beside formula and bare torch; a slow link (as root; QUICK=1)
	@PYTHONPATH=.:operator:trainer_image nice -n 5 $(PY) -m benchmarks.strategies $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY))

.PHONY: bench-storm
bench-storm: setup install ## ten minutes of random faults on the cluster: does the result change by one bit? (SECONDS=600 SEED=…)
	@$(PY) -m benchmarks.storm --seconds $(or $(SECONDS),600) $(if $(SEED),--seed $(SEED))

.PHONY: bench-partition
bench-partition: setup ## a node's cable is pulled and put back, on two nodes of the local cluster (ROUNDS=5)
	@$(MAKE) --no-print-directory install NODES=2
	@$(PY) -m benchmarks.partition --rounds $(or $(ROUNDS),5)

.PHONY: bench-corruption
bench-corruption: setup ## 100,000 random damages of checkpoints: none may be accepted
	@PYTHONPATH=trainer_image $(PY) -m benchmarks.corruption

.PHONY: crd
crd: setup ## regenerate crds/, which links to the chart
	@$(PY) -m disttrain.api.crd > crds/disttrain.dev_disttrainjobs.yaml

.PHONY: format
format: setup ## format and mend what can be mended
	@.venv/bin/ruff format . && .venv/bin/ruff check --fix .

.PHONY: clean
clean: cluster-down ## the cluster, its state and the virtual environment; built tools stay cached
	@test ! -e .venv/.demo-ready || $(PY) -m dev.cluster clean
	@rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
