# Development commands. Run `make` without a target to list them.

PYTHON := $(file <.python-version)
INTERPRETER := $(shell command -v python$(PYTHON) || command -v $(PYTHON) || echo python3)
BIN := .venv/bin
# A stamp per set of extras: installed once, and again when pyproject.toml changes.
DEMO_READY := .venv/.demo-installed
DEV_READY := .venv/.dev-installed
INSTALL := $(BIN)/python -m pip install --disable-pip-version-check
UV_INSTALL := $(BIN)/uv pip install --python $(BIN)/python
# Builds Kubernetes and the images where they are missing, then runs a command in Linux namespaces without a network.
ENCLOSED := $(BIN)/python tests/support/testbed/enclosure.py
CODE := operator runtime tests examples benchmarks tools charts
TESTS := tests/cluster tests/integration tests/smoke tests/unit
PYTEST := $(BIN)/pytest --durations 10
NOT_FAST := integration or lengthy or cluster or browser or proxy or extended

# The tests start hundreds of Python processes, and without cached bytecode each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE
.DELETE_ON_ERROR:
.PHONY: $(shell grep -oE "^[a-z-]+:" Makefile | tr -d :)

help: ## List these commands
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' Makefile

demo: $(DEMO_READY) ## Train five models, serve them as one ensemble, and compare their accuracy
	$(BIN)/python examples/digits/demo.py $(ARGS)
demo-torch: $(DEMO_READY) ## Run the demo with neural networks in three formats; downloads torch (3 GB)
	$(BIN)/python -c 'import torch' 2>/dev/null || $(INSTALL) --no-build-isolation --editable '.[torch]'
	$(BIN)/python examples/digits/demo.py --torch $(ARGS)
cluster-demo: cluster-check $(DEMO_READY) ## Start a local cluster, install the chart, and deploy the digits example (needs root)
	$(ENCLOSED) $(BIN)/python tests/support/testbed/play.py demo
cluster-shell: cluster-check $(DEMO_READY) ## Run cluster-demo, and then open a shell with kubectl and helm
	$(ENCLOSED) $(BIN)/python tests/support/testbed/play.py shell
cluster-demo cluster-shell: export ENSEMBLES_CLUSTER_DEMO := true
cluster-check:
	@$(INTERPRETER) tests/support/testbed/enclosure.py --check

# The command is not echoed, because ARGS may hold the password of a mirror or a proxy.
images: ## Build and push the images: REGISTRY=HOST/PATH [VARIANTS=onnx] [BUILDER=podman] [PLATFORM=linux/arm64] [PYTHON=3.11]
	@PYTHON=$(PYTHON) bash tools/images.sh $(ARGS)
release: $(DEV_READY) ## Build the wheel, sdist, chart, install.yaml and SBOMs into dist/ (REGISTRY=ghcr.io/OWNER)
	$(BIN)/python tools/release.py --registry "$(or $(REGISTRY),localhost)" $(if $(TAG),--tag "$(TAG)")

test: lint ## Check style and layers, then run the fast unit tests and the smoke tests
	$(PYTEST) tests/smoke tests/unit --numprocesses 2 -m "not ($(NOT_FAST) or slow or hub)" $(ARGS)
test-integration: $(DEV_READY) ## Run the other tests that CI selects from: [TESTS=FOLDER] (some need root, Go, Chromium or nginx)
	$(BIN)/python tests/support/downloads.py system $(filter --selection=%,$(ARGS))
	$(ENCLOSED) $(PYTEST) $(TESTS) --numprocesses 4 -m "($(NOT_FAST)) and not (slow or hub)" $(ARGS)
test-compatibility: $(DEV_READY) ## Run the stored pickles, and the oldest and newest libraries (needs PyPI)
	$(PYTEST) tests/compatibility --numprocesses 2 -m "not (slow or hub)" $(ARGS)
test-slow: $(DEV_READY) ## Run the slow tests: fault injection and exhaustive variants: [TESTS=FOLDER]
	$(BIN)/python tests/support/downloads.py slow
	$(ENCLOSED) $(PYTEST) $(TESTS) --numprocesses 3 -m "slow and not hub" $(ARGS)
test-gpu: .venv/.gpu-installed ## Run the tests that need a GPU; changes .venv: onnxruntime-gpu replaces onnxruntime
	$(PYTEST) tests/gpu --numprocesses logical --maxprocesses 8 $(ARGS)

bench: $(if $(NAME),$(DEV_READY)) ## Run a benchmark: NAME=real [ARGS=--record]; without NAME, list them
	@$(if $(NAME),$(BIN)/python,$(INTERPRETER)) -m benchmarks $(NAME) $(ARGS)
bench-papers: | $(BIN)/uv ## Run both papers' experiments on every GPU (ARGS=--short takes 8 minutes; --rehearse needs no GPU)
	$(BIN)/python -m benchmarks.papers.install --uv $(BIN)/uv $(ARGS)
	build/papers/venv/bin/python -m benchmarks.papers.run $(ARGS)

venv: $(DEV_READY) ## Create .venv and install the project with its tools
lint: $(DEV_READY) ## Check style, formatting and import layers
	$(BIN)/ruff check $(CODE)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/lint-imports
	$(BIN)/python tools/complexity.py
typecheck: $(DEV_READY) ## Check types (mypy, strict)
	$(BIN)/mypy
	$(BIN)/mypy charts
crds: $(DEV_READY) ## Generate crds/ and the chart's copy from the manifest's models
	$(BIN)/python -m ensemble_operator.crd_files
	$(BIN)/python -m ensemble_operator.crd_files charts/ensembles/files/crds
reference: crds ## Generate the CRDs and the reference pages
	$(BIN)/python tools/reference.py
docs: $(DEV_READY) ## Build the documentation site into build/site
	$(BIN)/mkdocs build --strict
docs-outputs: $(DEV_READY) ## Run the manual's examples, and write their outputs into its pages: [PAGES=docs/recipes/tables.md]
	PYTHONPATH=tests $(BIN)/python -m support.manual.capture $(PAGES)
lock: | $(BIN)/uv ## Update the lock files in requirements/: [ARGS="--upgrade-package pandas"]
	bash tools/lock.sh $(ARGS)

$(BIN)/python:
	@$(INTERPRETER) -c 'import sys; sys.exit(0 if (3, 11) <= sys.version_info < (3, 15) else "Python 3.11 to 3.14 is needed; see docs/start/install.md")'
	$(INTERPRETER) -m venv .venv
# Compiling every module is slow, and the demo imports few.
$(DEMO_READY): pyproject.toml requirements/demo.lock | $(BIN)/python
	$(INSTALL) --no-compile --no-deps --require-hashes --requirement requirements/demo.lock
	$(INSTALL) --no-build-isolation --no-deps --editable .
	@touch $@
# pip installs only uv, in the version and with the hashes of the lock file.
$(BIN)/uv: | $(BIN)/python
	awk '/^[a-z]/ {keep = /^uv==/} keep' requirements/dev.lock >.venv/uv.lock
	$(INSTALL) --quiet --no-deps --require-hashes --requirement .venv/uv.lock
$(DEV_READY): pyproject.toml requirements/dev.lock | $(BIN)/uv
	@echo "Installing the development tools and libraries, torch among them, into .venv"
	$(UV_INSTALL) --compile-bytecode --require-hashes --requirement requirements/dev.lock
	$(UV_INSTALL) --no-build-isolation --no-deps --editable .
	@touch $@ $(DEMO_READY)
# Both distributions of ONNX Runtime write into the same folder.
.venv/.gpu-installed: $(DEV_READY)
	@$(BIN)/python -c 'import sys; from ensemble_runtime.models.devices.nvidia import gpus; sys.exit(None if gpus() else "There is no NVIDIA GPU here")'
	$(BIN)/python -m pip uninstall --yes onnxruntime onnxruntime-gpu
	$(INSTALL) --no-build-isolation --editable '.[gpu]'
	@touch $@
