# `make demo` shows disttrain, `make test` tests it, and `make help` lists the other targets.
PYTHON ?= python3
NODES ?= 1
# Some systems, such as WSL, export NAME.
NAME =
# Integration tests that run at the same time. This is one more than two cores because most tests spend time waiting.
JOBS ?= 3
# The parts that a level of tests runs, by default all. See dev/suite/parts.py.
PARTS ?=
# Further pytest options, such as --durations=20. With '--lf --lfnf=none', only the last failures run.
export PYTEST_OPTIONS ?=
# COVERAGE=1 measures the tests for `make coverage`.
COVERAGE ?=
# The libraries whose newest releases `make test-release` tests.
NEWEST := torch transformers accelerate lightning peft torchdata
PY := .venv/bin/python
# With the version in this name, an environment of an older Python is replaced.
VENV := .venv/.python-3.15
INSTALL_UV := install --quiet --disable-pip-version-check uv==0.14.1
PRINT_SITE := import sysconfig; print(sysconfig.get_path("purelib"))
PYTEST = $(PY) -m pytest -q -n $(JOBS) $(PYTEST_OPTIONS)
SUITE = @$(PY) -m dev.suite --jobs $(JOBS) $(if $(filter-out 0,$(COVERAGE)),--coverage "$(CURDIR)/build/coverage")
STEP = @printf '\n==> [%s] %s\n' "$$(date +%H:%M:%S)"
export OMP_NUM_THREADS ?= 1
# The theme would announce its end of life in every build; pyproject.toml records it.
export NO_MKDOCS_2_WARNING = 1
# Without bytecode files, every process that a test or an agent starts would compile the modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help
help: ## list the targets
	@awk -F':.*## ' '/^[a-z-]+:.*## /{printf "  %-20s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# Copying pip into the environment takes longer than everything else, so the machine's own pip is tried first.
$(VENV):
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { echo "Python 3.15 or newer is required: make PYTHON=/path/to/python3.15 ..."; exit 2; }
	@$(PYTHON) -c 'import ensurepip, venv' || { echo "Python's venv module is missing: apt-get install python3-venv"; exit 2; }
	@$(PYTHON) -m venv --clear --without-pip .venv
	@$(PYTHON) -m pip --python $(PY) $(INSTALL_UV) 2> /dev/null || { $(PY) -m ensurepip > /dev/null && $(PY) -m pip $(INSTALL_UV); }
	@touch $@

# Compiles the libraries once, instead of in each of the first ranks. Few of the omitted files are ever imported.
COMPILE = @$(PY) -W ignore -m compileall -qq -j 0 -x '/(tests?|testing|transformers/models|kubernetes)/' .venv/lib || true

# Installs the given extras at the versions and checksums in uv.lock. Unlike `uv sync`, this uses the machine's package index.
# Inside the project, uv would replace the locked versions with the ranges of `override-dependencies`.
define install_locked
@.venv/bin/uv export --quiet --frozen --no-emit-project $(1) --output-file .venv/requirements.txt
@.venv/bin/uv pip install --quiet --directory / --python "$(CURDIR)/$(PY)" --no-deps --require-hashes --requirements "$(CURDIR)/.venv/requirements.txt"
@.venv/bin/uv pip install --quiet --python $(PY) --no-deps --editable .
$(2)
@touch $@
endef

.venv/.demo-ready: pyproject.toml uv.lock $(VENV)
	$(STEP) "virtual environment (.venv) for the CLI and the local cluster"
	$(call install_locked,--extra demo)

# Without a cluster, `make demo` trains in this environment.
.venv/.training-ready: pyproject.toml uv.lock $(VENV)
	$(STEP) "torch for the virtual environment (6 GB)"
	@test -e $@ || $(PY) -m dev.disk_check
	$(call install_locked,--extra demo --extra worker --extra examples,$(COMPILE))

.venv/.docs-ready: pyproject.toml uv.lock $(VENV)
	$(STEP) "documentation tools for the virtual environment"
	$(call install_locked,--extra docs)

.venv/.ready: pyproject.toml uv.lock $(VENV)
	$(STEP) "virtual environment (.venv) with torch and the test tools (6 GB)"
	@test -e $@ || $(PY) -m dev.disk_check
	$(call install_locked,--all-extras)
	@touch .venv/.demo-ready .venv/.docs-ready

# `make test` imports less than half of that code, and is faster if Python compiles it on demand.
.venv/.compiled: .venv/.ready
	$(COMPILE)
	@touch $@

.PHONY: setup
setup: .venv/.ready ## create the virtual environment with everything, including torch

.PHONY: lock
lock: .venv/.demo-ready ## update uv.lock and dev/locks/ (OPTIONS='--upgrade-package torch')
	@$(PY) -m dev.lock $(OPTIONS)

.PHONY: demo
demo: .venv/.demo-ready ## train a model through a NaN and a lost worker, on a new cluster or, where containers cannot start, as local processes
	@$(PY) -m dev.demo

.PHONY: deploy
deploy: .venv/.demo-ready ## build, push and install on your own cluster (IMAGE_REGISTRY=registry.example.com/disttrain)
	@$(PY) -m dev.deploy --registry "$(IMAGE_REGISTRY)" --arch "$(ARCH)" --values $(VALUES) $(if $(filter-out 0,$(TRAINER)),--trainer) $(OPTIONS)

.PHONY: test
test: setup ## run ruff, most unit tests and a case on each real layer (PARTS='lint unit gloo local server cluster')
	$(SUITE) quick $(PARTS)

.PHONY: test-all
test-all: .venv/.compiled ## run the checks and every test but those of test-release (PARTS='unit gpu')
	$(SUITE) all $(PARTS)

.PHONY: test-release
test-release: .venv/.compiled ## run the tests that need long builds or many libraries; deletes the local cluster
	$(SUITE) release $(PARTS)

.PHONY: coverage
coverage: export COVERAGE_FILE = build/coverage/data
coverage: setup ## print each package's coverage in the runs with COVERAGE=1, and write build/coverage/html
	@$(PY) -m coverage combine --quiet --append || test -e $(COVERAGE_FILE)
	@$(PY) -m coverage html --quiet --directory build/coverage/html
	@for package in operator/disttrain operator/disttrain_api operator/disttrain_operator trainer_image/disttrain_contract trainer_image/disttrain_runtime; do \
		echo "$$package: $$($(PY) -m coverage report --format=total --include="$$package/*") %"; done

.PHONY: lint
lint: setup ## check formatting and lint rules
	@.venv/bin/ruff format --check --quiet . && .venv/bin/ruff check --quiet .

.PHONY: check
check: lint ## also check types, import contracts, workflows and the documentation
	$(STEP) "mypy, import contracts"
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
	@$(PYTEST) -m 'not torch and not server and not cluster and not slow and not release'

.PHONY: explore
explore: setup ## run the property tests with 30 times as many, new random examples
	$(STEP) "property tests, 3,000 random examples each"
	@HYPOTHESIS_PROFILE=explore $(PY) -m pytest -q -x -m 'hypothesis and not torch and not server and not cluster'

.PHONY: explore-meshes
explore-meshes: setup ## test 10 times as many random device meshes (15 minutes; SEED=…)
	$(STEP) "random device meshes"
	DISTTRAIN_MESHES=10 DISTTRAIN_MESHES_SEED=$(or $(SEED),$(shell date +%s)) $(PY) -m pytest -q -m torch tests/integration/gloo/strategies/test_matrix.py -k mesh

.PHONY: test-gpu
test-gpu: setup ## run the tests of the simulated GPU on real ones (needs one NVIDIA GPU, and four for all cases)
	@$(PY) -m dev.gpu_report -q $(PYTEST_OPTIONS) tests/integration/gpu

# The test environment with another torch, such as TORCH='torch==2.15.*'. Its few tests compile what they import.
.PHONY: other-venv
other-venv: $(VENV)
	@.venv/bin/uv venv --quiet --clear --python $(PY) .venv/other
	@ln -s ../../bin/uv .venv/other/bin/uv
	@.venv/bin/uv export --quiet --frozen --no-hashes --all-extras --prune torch --output-file .venv/other/requirements.txt
	@.venv/bin/uv pip install --quiet --python .venv/other --requirements .venv/other/requirements.txt '$(or $(TORCH),torch)'

# The oldest Python that a worker may have, with an old torch. The tests run the CLI from .venv.
OLD_TORCH = 2.8
OLD_VENV = .venv/torch-$(OLD_TORCH)
.PHONY: oldest-venv
oldest-venv: .venv/.demo-ready
	@rm -rf $(OLD_VENV)
	@$(PY) dev/conda.py dev/locks/python-oldest.json "$(CURDIR)/$(OLD_VENV)"
	@.venv/bin/uv pip install --quiet --no-config --python $(OLD_VENV)/bin/python 'torch==$(OLD_TORCH).*' 'transformers==5.*' \
		accelerate lightning scikit-learn websockets xxhash pytest pytest-asyncio pytest-timeout pytest-xdist

# The lowest versions that the extra `cli` allows. pytest, torch and the other libraries of the tests come from .venv.
.PHONY: lowest-venv
lowest-venv: $(VENV)
	@.venv/bin/uv venv --quiet --clear --python $(PY) .venv/other
	@.venv/bin/uv pip install --quiet --python .venv/other --resolution lowest-direct --requirements pyproject.toml --extra cli
	@.venv/bin/uv pip install --quiet --python .venv/other --no-deps --editable .
	@$(PY) -c '$(PRINT_SITE)' > "$$(.venv/other/bin/python -c '$(PRINT_SITE)')/tests.pth"

.PHONY: newest-venv
newest-venv: other-venv
	@.venv/bin/uv pip install --quiet --python .venv/other --upgrade $(NEWEST)
	@.venv/bin/uv pip freeze --python .venv/other | grep $(NEWEST:%=-e ^%==)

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

.PHONY: bench
bench: .venv/.compiled ## run a benchmark (NAME=storm OPTIONS='--seconds 60'), or list them
	@$(PY) -m benchmarks $(NAME) $(OPTIONS)

.PHONY: crd
crd: setup ## regenerate crds/, which links to the chart
	@$(PY) -m disttrain_api.crd > crds/disttrain.dev_disttrainjobs.yaml
	@$(PY) -m disttrain_api.crd TrainRuntime > crds/disttrain.dev_trainruntimes.yaml
	@$(PY) -m disttrain_api.crd ClusterTrainRuntime > crds/disttrain.dev_clustertrainruntimes.yaml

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
