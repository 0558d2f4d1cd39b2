# `make demo` shows disttrain, `make test` tests it, and `make help` lists the other targets.
PYTHON ?= python3
NODES ?= 1
TRIALS ?= 20
# Tests that run at the same time. This is one more than two cores because most tests spend time waiting.
JOBS ?= 3
# The parts that `make test` or `make test-all` runs, by default all of them. dev/suite/parts.py defines them.
PARTS ?=
# Further pytest options, such as --durations=20.
export PYTEST_OPTIONS ?=
# The libraries whose newest releases `make test-newest` tests.
NEWEST := torch transformers accelerate lightning peft torchdata
PY := .venv/bin/python
PYTEST = $(PY) -m pytest -q -n $(JOBS) $(PYTEST_OPTIONS)
STEP = @printf '\n==> [%s] %s\n' "$$(date +%H:%M:%S)"
export OMP_NUM_THREADS ?= 1
# The theme would announce its end of life in every build; pyproject.toml records it.
export NO_MKDOCS_2_WARNING = 1
# Without bytecode files, every process that a test or an agent starts would compile the modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help
help: ## list the targets
	@awk -F':.*## ' '/^[a-z-]+:.*## /{printf "  %-20s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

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

# Without a cluster, `make demo` trains in this environment.
.venv/.training-ready: pyproject.toml uv.lock | .venv/bin/uv
	$(STEP) "torch for the virtual environment (6 GB)"
	@test -e $@ || $(PY) -m dev.disk_check
	$(call install_locked,--extra demo --extra worker --extra examples,--compile-bytecode)

.venv/.docs-ready: pyproject.toml uv.lock | .venv/bin/uv
	$(STEP) "documentation tools for the virtual environment"
	$(call install_locked,--extra docs)

.venv/.ready: pyproject.toml uv.lock | .venv/bin/uv
	$(STEP) "virtual environment (.venv) with torch and the test tools (6 GB)"
	@test -e $@ || $(PY) -m dev.disk_check
	$(call install_locked,--all-extras,--compile-bytecode)
	@touch .venv/.demo-ready .venv/.docs-ready

.PHONY: setup
setup: .venv/.ready ## create the virtual environment with everything, including torch

.PHONY: lock
lock: .venv/.demo-ready ## update uv.lock and dev/locks/ (OPTIONS='--upgrade-package torch')
	@$(PY) -m dev.lock $(OPTIONS)

.PHONY: demo
demo: .venv/.demo-ready ## train a model and kill a worker, on a new cluster or, without root, as local processes
	@$(PY) -m dev.demo

.PHONY: deploy
deploy: .venv/.demo-ready ## build, push and install on your own cluster (IMAGE_REGISTRY=registry.example.com/disttrain)
	@$(PY) -m dev.deploy --registry "$(IMAGE_REGISTRY)" --arch "$(ARCH)" --values $(VALUES) $(if $(filter-out 0,$(TRAINER)),--trainer) $(OPTIONS)

.PHONY: test
test: setup ## run the checks and one case of each feature (PARTS='check server local cluster')
	@$(PY) -m dev.suite --jobs $(JOBS) $(PARTS)

.PHONY: test-all
test-all: setup ## run every test that has not passed on this code, which takes hours (PARTS='unit gpu'); deletes the local cluster
	@$(PY) -m dev.suite --jobs $(JOBS) --all $(PARTS)

.PHONY: test-newest
test-newest: setup ## test the newest releases of torch and the frameworks
	@$(PY) -m dev.suite --jobs $(JOBS) --all newest

.PHONY: check
check: setup ## check formatting, lint rules, types, import contracts and the documentation
	$(STEP) "ruff, mypy, import contracts"
	@.venv/bin/ruff format --check --quiet . && .venv/bin/ruff check --quiet .
	@.venv/bin/mypy
	@.venv/bin/mypy dev --explicit-package-bases
	@.venv/bin/lint-imports
	@$(PY) -m dev.lint_workflows
	$(STEP) "documentation site"
	@$(PY) -m dev.docs --check
	@$(PY) -m mkdocs build

.PHONY: docs
docs: .venv/.docs-ready ## regenerate docs/reference and build the documentation site in build/site
	@$(PY) -m dev.docs
	@$(PY) -m mkdocs build
	@echo "Open build/site/index.html, or run make docs-serve for a site with search."

.PHONY: docs-serve
docs-serve: .venv/.docs-ready ## serve the documentation site on this machine, and rebuild it after each change
	@$(PY) -m mkdocs serve --no-strict

.PHONY: test-fast
test-fast: setup ## run the tests that need neither torch nor Kubernetes
	@$(PYTEST) -m 'not torch and not server and not cluster and not more'

.PHONY: explore
explore: setup ## run the property tests with 30 times as many, new random examples
	$(STEP) "property tests, 3,000 random examples each"
	@HYPOTHESIS_PROFILE=explore $(PY) -m pytest -q -x -m 'hypothesis and not torch and not server and not cluster'

.PHONY: explore-meshes
explore-meshes: setup ## test 10 times as many random device meshes (15 minutes; SEED=…)
	$(STEP) "random device meshes"
	DISTTRAIN_MESHES=10 DISTTRAIN_MESHES_SEED=$(or $(SEED),$(shell date +%s)) $(PY) -m pytest -q -m torch tests/integration/gloo/strategies/test_matrix.py -k mesh

.PHONY: test-gpu
test-gpu: setup ## run the tests of the simulated GPU on real ones (needs two NVIDIA GPUs, and four for all cases)
	@TEST_GPUS=real $(PY) -m pytest -q $(PYTEST_OPTIONS) tests/integration/gpu

# The test environment with another torch, such as TORCH='torch==2.14.*'.
.PHONY: other-venv
other-venv: .venv/bin/uv
	@.venv/bin/uv venv --quiet --clear --python $(PY) .venv/other
	@ln -s ../../bin/uv .venv/other/bin/uv
	@.venv/bin/uv export --quiet --frozen --no-hashes --all-extras --prune torch --output-file .venv/other/requirements.txt
	@.venv/bin/uv pip install --quiet --python .venv/other --compile-bytecode --requirements .venv/other/requirements.txt '$(or $(TORCH),torch)'

.PHONY: newest-venv
newest-venv: other-venv
	@.venv/bin/uv pip install --quiet --python .venv/other --compile-bytecode --upgrade $(NEWEST)
	@.venv/bin/uv pip freeze --python .venv/other | grep $(NEWEST:%=-e ^%==)

.PHONY: model-matrix
model-matrix: setup ## train seven hub models under each strategy and write the table in docs/strategies/models.md
	@PYTHONPATH=tests $(PY) -c "from support.scenarios.hub_matrix import main; main()"

.PHONY: compatibility
compatibility: setup ## verify recipes on real libraries and write docs/compatibility.md (20 minutes; ONLY='trl_sft vit')
	@$(PY) -m benchmarks.compatibility $(OPTIONS) $(ONLY)

.PHONY: cluster-up
cluster-up: .venv/.demo-ready ## start Kubernetes on this machine (NODES=2; DISTTRAIN_KUBERNETES=1.37 compiles that version)
	@$(PY) -m dev.cluster up --nodes $(NODES)

.PHONY: cluster-down
cluster-down: ## stop the cluster and delete its jobs and volumes
	@test ! -e .venv/.demo-ready || $(PY) -m dev.cluster down

.PHONY: cluster-status
cluster-status: .venv/.demo-ready ## show the cluster's processes and nodes
	@$(PY) -m dev.cluster status

.PHONY: image-load
image-load: .venv/.demo-ready ## build both images and load them into the cluster
	@$(PY) -m dev.cluster image-build
	@$(PY) -m dev.cluster image-load

.PHONY: install
install: cluster-up image-load ## install the operator into the development cluster with Helm
	@$(PY) -m dev.install

.PHONY: bench-setup
bench-setup: .venv/.demo-ready ## measure the first `make demo` against an older commit, and `make test` (over an hour)
	@$(PY) -m benchmarks.first_run $(OPTIONS)

.PHONY: bench-examples
bench-examples: setup ## record the learning curves of the examples, as root (EXAMPLES=finetune_whisper for one)
	@$(PY) -m benchmarks.examples $(EXAMPLES)

.PHONY: bench-compare
bench-compare: setup ## compare step time, final weights and recovery time with an older commit (BASELINE=647bbbd)
	@$(PY) -m benchmarks.compare_commits $(or $(BASELINE),647bbbd)

.PHONY: bench-scale
bench-scale: setup ## compare the operator with JobSet and a raw client for 1,000 jobs on KWOK (20 minutes; needs the tools of cluster-up)
	@$(PY) -m benchmarks.scale

.PHONY: bench-recovery
bench-recovery: setup ## compare recovery from SIGKILL with torchrun and torchft (an hour; QUICK=1 takes minutes)
	@$(PY) -m benchmarks.recovery $(if $(QUICK),--quick,--trials $(TRIALS))

.PHONY: bench-own-loop
bench-own-loop: setup ## compare the recovery of a TrainingContext loop with torchrun and torchft (10 minutes; TRIALS=20)
	@$(PY) -m benchmarks.recovery.own_loop --trials $(TRIALS)

.PHONY: bench-trainer-recovery
bench-trainer-recovery: setup ## compare the recovery of an unchanged Trainer script with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.recovery trainer $(OPTIONS)

.PHONY: bench-lightning-recovery
bench-lightning-recovery: setup ## compare the recovery of an unchanged Lightning script with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.recovery lightning $(OPTIONS)

.PHONY: bench-fallback-recovery
bench-fallback-recovery: setup ## compare the recovery of a Trainer script on transformers 4.57 with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.recovery fallback $(OPTIONS)

.PHONY: bench-fsdp-recovery
bench-fsdp-recovery: setup ## compare the recovery of a Trainer script with FSDP2 with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.recovery fsdp $(OPTIONS)

.PHONY: bench-fsdp-throughput
bench-fsdp-throughput: setup ## compare the speed of a Trainer script with FSDP2 without faults with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.throughput fsdp $(OPTIONS)

.PHONY: bench-script-throughput
bench-script-throughput: setup ## compare the speed of a Trainer script without faults with torchrun (15 minutes)
	@$(PY) -m benchmarks.scripts.throughput $(OPTIONS)

.PHONY: bench-steps-under-faults
bench-steps-under-faults: setup ## compare the steps of a Trainer script with a fault every 30 s with torchrun (22 minutes)
	@$(PY) -m benchmarks.scripts.faults $(OPTIONS)

.PHONY: bench-edit-to-step
bench-edit-to-step: setup install ## compare the time from an edit to the first step with rebuilding an image (8 minutes)
	@$(PY) -m benchmarks.startup.edit_to_step $(OPTIONS)

.PHONY: bench-local-start
bench-local-start: setup ## compare the time to the first step of `disttrain run --local` with torchrun (4 minutes)
	@$(PY) -m benchmarks.startup.local_start $(OPTIONS)

.PHONY: bench-pods
bench-pods: setup ## compare recovery from a force-deleted pod with JobSet and an Indexed Job (TRIALS=20)
	@$(PY) -m benchmarks.recovery.pods --trials $(TRIALS)

.PHONY: bench-trace
bench-trace: setup ## compare goodput under random faults with torchrun and torchft (over an hour)
	@$(PY) -m benchmarks.recovery.trace

.PHONY: bench-hang
bench-hang: setup ## measure the detection of four kinds of hang, and false alarms in 100,000 steps (TRIALS=20)
	@$(PY) -m benchmarks.recovery.hang --trials $(TRIALS)

.PHONY: bench-soak
bench-soak: setup ## check for leaks over 1,000 consecutive recoveries
	@$(PY) -m benchmarks.recovery.soak

.PHONY: bench-stall
bench-stall: setup ## compare the checkpoint stall with tuned DCP and torch.save
	@$(PY) -m benchmarks.checkpoint.stall

.PHONY: bench-checkpoint-run-time
bench-checkpoint-run-time: setup ## compare the wall time of a run with 20 checkpoints of 400 MB with tuned DCP (5 minutes)
	@$(PY) -m benchmarks.checkpoint.run_time $(OPTIONS)

.PHONY: bench-real-size-recovery
bench-real-size-recovery: setup ## compare the recovery of distilgpt2 with AdamW with that of commit 8e519496 (5 minutes)
	@$(PY) -m benchmarks.scripts.real_size $(OPTIONS)

.PHONY: bench-transfer-memory
bench-transfer-memory: setup ## measure the extra memory of a recovery with 1 GB of state on the simulated GPU (1 minute)
	@$(PY) -m benchmarks.scripts.transfer_memory $(OPTIONS)

.PHONY: bench-device-waits
bench-device-waits: setup ## count the waits for the simulated GPU that disttrain adds to a step (3 minutes)
	@$(PY) -m benchmarks.scripts.device_waits $(OPTIONS)

.PHONY: bench-lora-checkpoints
bench-lora-checkpoints: setup ## compare the bytes per checkpoint of a LoRA job with those of commit 647bbbd (1 minute)
	@$(PY) -m benchmarks.checkpoint.lora_bytes $(OPTIONS)

.PHONY: bench-task-throughput
bench-task-throughput: setup ## compare the speed of a Task without faults with torchrun (6 minutes)
	@$(PY) -m benchmarks.recovery.throughput $(OPTIONS)

.PHONY: bench-strategies
bench-strategies: setup ## compare each strategy's traffic, time, memory and accuracy with theory and plain torch (needs root; QUICK=1)
	@PYTHONPATH=.:operator:trainer_image nice -n 5 $(PY) -m benchmarks.strategies $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY))

.PHONY: bench-shard-memory
bench-shard-memory: setup ## compare the peak memory of a sharded rank with hand-written FSDP2 (needs 17 GB)
	@$(PY) -m benchmarks.strategies.shard_memory $(OPTIONS)

.PHONY: bench-storm
bench-storm: setup install ## check that random faults on the cluster leave the final weights bit-identical (SECONDS=600 SEED=…)
	@$(PY) -m benchmarks.recovery.storm --seconds $(or $(SECONDS),600) $(if $(SEED),--seed $(SEED)) $(OPTIONS)

.PHONY: bench-drain-pause
bench-drain-pause: setup ## compare the pause in a drain with that of commit 8e519496 (local two-node cluster)
	@$(PY) -m dev.cluster image-build stock
	@$(MAKE) --no-print-directory install NODES=2
	@$(PY) -m benchmarks.scripts.drain_pause $(OPTIONS)

.PHONY: bench-bucket-run-time
bench-bucket-run-time: setup ## compare the time of a run on a bucket and on a volume (local two-node cluster)
	@$(PY) -m dev.cluster image-build stock
	@$(MAKE) --no-print-directory install NODES=2
	@$(PY) -m benchmarks.scripts.bucket_run_time $(OPTIONS)

.PHONY: bench-partition
bench-partition: setup ## partition and heal a node of the local two-node cluster (ROUNDS=5)
	@$(MAKE) --no-print-directory install NODES=2
	@$(PY) -m benchmarks.recovery.partition --rounds $(or $(ROUNDS),5)

.PHONY: bench-corruption
bench-corruption: setup ## check that none of 100,000 randomly damaged checkpoints is accepted
	@PYTHONPATH=trainer_image $(PY) -m benchmarks.checkpoint.corruption

.PHONY: crd
crd: setup ## regenerate crds/, which links to the chart
	@$(PY) -m disttrain.api.crd > crds/disttrain.dev_disttrainjobs.yaml
	@$(PY) -m disttrain.api.crd TrainRuntime > crds/disttrain.dev_trainruntimes.yaml
	@$(PY) -m disttrain.api.crd ClusterTrainRuntime > crds/disttrain.dev_clustertrainruntimes.yaml

.PHONY: format
format: setup ## format the code and apply ruff's automatic fixes
	@.venv/bin/ruff format . && .venv/bin/ruff check --fix .

.PHONY: hooks
hooks: setup ## install the Git hooks of .pre-commit-config.yaml
	@.venv/bin/pre-commit install

.PHONY: dist
dist: .venv/.demo-ready ## build the wheel and the chart in dist/ (IMAGE_REGISTRY=registry.example.com/disttrain)
	@$(PY) -m dev.release build --registry "$$IMAGE_REGISTRY" --tag "$$TAG"

.PHONY: clean
clean: cluster-down ## remove the cluster, its images and the virtual environment; tools stay cached
	@test ! -e .venv/.demo-ready || $(PY) -m dev.cluster clean
	@rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
