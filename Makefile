# Development commands. Run `make` without a target to list them.

# ONNX Runtime and CatBoost have no wheels for a newer Python than that of .python-version.
PYTHON ?= $(if $(shell command -v python$(file <.python-version)),python$(file <.python-version),python3)
VENV := .venv
BIN := $(VENV)/bin
# Pickled code loads only on the Python that saved it, so the tests marked image_python need that of the images.
IMAGE_PYTHON ?= $(or $(wildcard /usr/bin/python3.11),python3.11)
IMAGE_VENV := .venv-image
IMAGE_BIN := $(IMAGE_VENV)/bin
# A stamp per set of extras: installed once, and again when pyproject.toml changes.
DEMO_READY := $(VENV)/.demo-installed
TORCH_READY := $(VENV)/.torch-installed
DEV_READY := $(VENV)/.dev-installed
GPU_READY := $(VENV)/.gpu-installed
# The hashes are those of every platform's wheels. Images have Python 3.11, and .venv has a newer one.
COMPILE := $(BIN)/uv pip compile --quiet --python-version 3.11 --generate-hashes --no-annotate --custom-compile-command 'make lock'
LOCK := $(COMPILE) --python-platform linux
LOCK_HERE := $(COMPILE) --universal pyproject.toml requirements/build.in
CPU_BUILDS := requirements/cpu-builds.in --overrides requirements/cpu-builds.overrides
IMAGE_EXTRAS := $(addprefix --extra ,azure cli-core data grpc openvino otel s3 tokenizers trees)
INSTALL := $(BIN)/python -m pip install --disable-pip-version-check
UV_INSTALL := $(BIN)/uv pip install --python $(BIN)/python
# Builds Kubernetes and the images where they are missing, then runs a command in Linux namespaces that isolate the test nodes.
ENCLOSED = $(BIN)/python tests/support/testbed/enclosure.py
IMAGE_ENCLOSED = $(IMAGE_BIN)/python tests/support/testbed/enclosure.py
CODE := operator runtime tests examples benchmarks tools charts
REGISTRY ?= localhost
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
# The runtime images that `make images` builds, and its program: docker, podman or buildah.
VARIANTS := onnx full cuda12
BUILDER := docker
# That of most nodes, whichever machine builds the images. A platform in ARGS replaces it.
PLATFORM := $(or $(DOCKER_DEFAULT_PLATFORM),linux/amd64)
BUILD_IMAGE = bash tools/build-image.sh $(BUILDER) build $(if $(findstring --platform,$(ARGS)),,--platform $(PLATFORM)) $(ARGS)
# tests/compatibility runs separately, because all of it needs a network. tests/unit/repository/test_tiers.py checks that no test is left out.
TESTS := tests/cluster tests/integration tests/smoke tests/unit
SLOW_TESTS ?= $(TESTS)
# The parts of the slow tier, which the scheduled workflow runs side by side. The last one gets every new folder.
SLOW_PARTS := cluster integrations runtime toolkit
SLOW_cluster := tests/cluster
SLOW_integrations := tests/integration/integrations
SLOW_runtime := tests/integration/runtime $(wildcard tests/integration/test_*.py)
INTEGRATION_FOLDERS := $(filter-out %/__pycache__,$(patsubst %/,%,$(filter %/,$(wildcard tests/integration/*/))))
SLOW_toolkit := $(filter-out $(SLOW_integrations) $(SLOW_runtime),$(INTEGRATION_FOLDERS)) tests/smoke tests/unit
COMPATIBILITY_WORKERS ?= 2
# The files of test-compatibility and test-pooled: all, selected (by CI, for this commit) or left-out.
SELECTION := all
PYTEST = $(BIN)/pytest $(RESUME_OPTION)
IMAGE_PYTEST = $(IMAGE_BIN)/pytest $(RESUME_OPTION)
# The tiers of `make test-resume`. test-gpu is not among them, because it changes .venv.
TIERS := test-all test-slow test-slow-image-python test-hub test-full-image
# The markers of `make test-system`, and those that CI leaves to the scheduled workflow.
SYSTEM := cluster or browser or proxy or extended
SCHEDULED := slow or hub
# The markers that have tiers of their own.
SEPARATE := $(SCHEDULED) or image_python
BENCHMARKS := $(shell sed -n 's/^bench-\([a-z0-9-]*\):.*/\1/p' Makefile)

# The tests start hundreds of Python processes, and without cached bytecode each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help venv demo test test-integration test-compatibility test-system test-all test-slow test-e2e test-full-image announce cluster-check cluster-demo cluster-shell lint typecheck format crds reference docs release lock clean \
	test-gpu test-hub test-quick test-parsers soak $(addprefix bench-,$(BENCHMARKS))

help: ## List these commands
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / && !/^bench-/ { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(DEMO_READY) ## Train five models, serve them as one ensemble, and compare their accuracy
	$(BIN)/python examples/digits/demo.py $(ARGS)

.PHONY: demo-torch
demo-torch: $(TORCH_READY) ## Run the demo with neural networks in three formats; downloads torch (3 GB)
	$(BIN)/python examples/digits/demo.py --torch $(ARGS)

test: lint ## Check style and layers, then run the fast unit tests and the smoke tests
	$(PYTEST) tests/smoke tests/unit --numprocesses 2 --durations 10 -m "not (lengthy or $(SYSTEM) or $(SEPARATE))"

test-integration: typecheck ## Check types, then run the integration tests and the lengthy unit tests
	$(PYTEST) tests/integration tests/smoke tests/unit --numprocesses 3 --durations 10 \
		-m "(integration or lengthy) and not ($(SYSTEM) or $(SEPARATE))"

test-compatibility: $(DEV_READY) ## Run the quick start with the lowest versions, and on the newest Python (needs PyPI)
	$(PYTEST) tests/compatibility --selection=$(SELECTION) --numprocesses $(COMPATIBILITY_WORKERS) --durations 10 -m "not ($(SCHEDULED))"

test-system: announce $(DEV_READY) ## Run the cluster, browser, proxy and extended tests (needs root, Go, Chromium and nginx)
	$(BIN)/python tests/support/downloads.py system
	$(ENCLOSED) $(PYTEST) $(TESTS) --numprocesses 3 --durations 10 -m "($(SYSTEM)) and not ($(SEPARATE))"

.PHONY: test-pooled
test-pooled: typecheck announce ## Run the integration and system tests together, so that some compute while others wait
	$(BIN)/python tests/support/downloads.py system --selection=$(SELECTION)
	$(ENCLOSED) $(PYTEST) $(TESTS) --selection=$(SELECTION) --numprocesses 3 --durations 10 \
		-m "(integration or lengthy or $(SYSTEM)) and not ($(SEPARATE))"

.PHONY: test-image-python
test-image-python: image-venv ## Run the tests that need the images' Python: real nodes, and stored folders
	$(IMAGE_BIN)/python tests/support/downloads.py image-python
	$(IMAGE_ENCLOSED) $(IMAGE_PYTEST) $(TESTS) --selection=$(SELECTION) --numprocesses 2 --durations 10 \
		-m "image_python and not ($(SCHEDULED))"

test-all: test test-compatibility test-pooled test-image-python ## Run every test that CI selects from

.PHONY: test-left-out
test-left-out: ## Run the files that CI leaves out on this commit
	$(MAKE) --keep-going test-compatibility test-pooled test-image-python SELECTION=left-out

test-slow: $(DEV_READY) ## Run the slow tests: fault injection and exhaustive variants
	$(BIN)/python tests/support/downloads.py slow
	$(ENCLOSED) $(PYTEST) $(SLOW_TESTS) --numprocesses 3 --durations 10 -m "slow and not (hub or image_python)"

.PHONY: test-slow-image-python
test-slow-image-python: image-venv ## Run the slow tests that need the images' Python: real nodes, and old libraries
	$(IMAGE_BIN)/python tests/support/downloads.py slow-image-python
	$(IMAGE_ENCLOSED) $(IMAGE_PYTEST) $(SLOW_TESTS) --numprocesses 2 --durations 10 -m "slow and image_python and not hub"

.PHONY: $(addprefix test-slow-,$(SLOW_PARTS))
$(addprefix test-slow-,$(SLOW_PARTS)): test-slow-%:
	$(MAKE) test-slow SLOW_TESTS="$(SLOW_$*)"

test-hub: $(DEV_READY) image-venv ## Run the long tests that need a network: published models from Hugging Face, and wheels from PyPI
	$(PYTEST) tests/compatibility --durations 10 -m "$(SCHEDULED)"
	$(PYTEST) $(TESTS) --durations 10 -m "hub and not image_python"
	$(IMAGE_PYTEST) $(TESTS) --durations 10 -m "hub and image_python"

.PHONY: test-resume test-status
test-resume: ## Run every tier, without the files that have passed: [TIERS=test-slow] [AGAIN=tests/unit]
	rm -rf $(addprefix .pytest_cache/v/resume/,$(AGAIN))
	$(MAKE) --keep-going $(TIERS) test-status RESUME_OPTION=--resume

test-status: $(DEV_READY) ## Print what test-resume has passed on which commit, what it skipped, and what remains
	$(BIN)/pytest tests --resume --collect-only -qq --override-ini "python_files=test_*.py slow_*.py"

test-quick: $(DEV_READY) ## Run only the fast unit tests
	$(PYTEST) tests/unit --numprocesses 2 -m "not (lengthy or $(SYSTEM) or $(SEPARATE))"

test-parsers: $(DEV_READY) ## Run the gateway's property tests with 20,000 examples each instead of 100
	ENSEMBLES_EXAMPLES=20000 $(PYTEST) --timeout 3600 tests/unit/runtime/server/gateway

test-e2e: image-venv ## Run the tests that need real nodes: here (root on Linux), or in the cluster that KUBECONFIG names
ifdef KUBECONFIG
	ENSEMBLES_TEST_KUBECONFIG="$(KUBECONFIG)" $(IMAGE_PYTEST) tests/cluster/machines
else
	$(IMAGE_ENCLOSED) $(IMAGE_PYTEST) tests/cluster/machines
endif

test-full-image: image-venv ## Build the large images, with torch and with nnU-Net, and serve with them (root; 40 minutes, 50 GiB)
	$(IMAGE_PYTEST) tests/cluster/slow_full_image.py
	$(IMAGE_BIN)/python tests/support/downloads.py full-image
	$(IMAGE_ENCLOSED) $(IMAGE_PYTEST) tests/cluster/machines/slow_nnunet_image.py

test-gpu: $(GPU_READY) ## Run the tests that need a GPU; changes .venv: onnxruntime-gpu replaces onnxruntime
	$(PYTEST) tests/gpu --numprocesses logical --maxprocesses 8 --durations 10

announce:
	@$(PYTHON) tests/support/testbed/enclosure.py --announce

cluster-check cluster-demo cluster-shell: export ENSEMBLES_CLUSTER_DEMO := true

cluster-check:
	@$(PYTHON) tests/support/testbed/enclosure.py --check

cluster-demo: cluster-check $(DEMO_READY) ## Start a local cluster, install the chart, and deploy the digits example (needs root)
	$(ENCLOSED) $(BIN)/python tests/support/testbed/play.py demo

cluster-shell: cluster-check $(DEMO_READY) ## Run cluster-demo, and then open a shell with kubectl and helm
	$(ENCLOSED) $(BIN)/python tests/support/testbed/play.py shell

lint: $(DEV_READY) ## Check style, formatting and import layers
	$(BIN)/ruff check $(CODE)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/lint-imports
	$(BIN)/python tools/complexity.py

typecheck: $(DEV_READY) ## Check types (mypy, strict)
	$(BIN)/mypy
	$(BIN)/mypy charts

format: $(DEV_READY) ## Format the code and sort the imports
	$(BIN)/ruff check --fix $(CODE)
	$(BIN)/ruff format $(CODE)

crds: $(DEV_READY) ## Generate crds/ and the chart's copy from the manifest's models
	$(BIN)/python -m ensemble_operator.crd_files
	$(BIN)/python -m ensemble_operator.crd_files charts/ensembles/files/crds

reference: crds ## Generate the CRDs and the reference pages
	$(BIN)/python tools/reference.py

docs: $(DEV_READY) ## Build the documentation site into build/site
	$(BIN)/mkdocs build --strict

.PHONY: docs-outputs
docs-outputs: $(DEV_READY) ## Run the manual's examples, and write their outputs into its pages: [PAGES=docs/recipes/tables.md]
	PYTHONPATH=tests $(BIN)/python -m support.manual.capture $(PAGES)

release: $(DEV_READY) ## Build the wheel, sdist, chart, install.yaml and SBOMs into dist/ (REGISTRY=ghcr.io/OWNER)
	$(BIN)/python tools/release.py --registry "$(REGISTRY)" $(if $(TAG),--tag "$(TAG)")

# The builds are not echoed, because ARGS may hold the password of a mirror or a proxy.
.PHONY: images
images: ## Build and push the operator and runtime images: REGISTRY=HOST/PATH [VARIANTS=onnx] [BUILDER=podman] [PLATFORM=linux/arm64]
	@test "$(origin REGISTRY)" != file || { echo "REGISTRY: got nothing, expected a name such as ghcr.io/OWNER" >&2; exit 2; }
	@$(BUILD_IMAGE) --file operator/Dockerfile --tag $(REGISTRY)/ensemble-operator:$(VERSION) .
	$(BUILDER) push $(REGISTRY)/ensemble-operator:$(VERSION)
	@set -e; for variant in $(VARIANTS); do \
	  image=$(REGISTRY)/ensemble-runtime:$(VERSION)-$$variant; \
	  $(BUILD_IMAGE) --file runtime/Dockerfile --build-arg VARIANT=$$variant --tag $$image .; \
	  $(BUILDER) push $$image; \
	done

lock: $(DEV_READY) ## Update the lock files of the images, tests and demo in requirements/
	$(LOCK) requirements/build.in -o requirements/build.lock
	$(LOCK) pyproject.toml --extra operator -o requirements/operator.lock
	$(LOCK) pyproject.toml --extra runtime $(IMAGE_EXTRAS) $(CPU_BUILDS) -o requirements/runtime-onnx.lock
	$(LOCK) pyproject.toml --extra gpu $(IMAGE_EXTRAS) $(CPU_BUILDS) --extra torch-extras -o requirements/runtime-full.lock
	$(LOCK) pyproject.toml --extra gpu-cuda12 $(IMAGE_EXTRAS) $(CPU_BUILDS) --extra torch-extras -o requirements/runtime-cuda12.lock
	for variant in onnx full cuda12; do \
	  grep -oE '^[a-z][^ ]+' requirements/runtime-$$variant.lock >operator/ensemblectl/cluster/push/images/data/$$variant.txt; \
	done
	$(LOCK_HERE) --extra dev $(CPU_BUILDS) -o requirements/dev.lock
	$(LOCK_HERE) --extra demo --constraint requirements/dev.lock -o requirements/demo.lock
	$(LOCK) requirements/release.in --constraint requirements/dev.lock -o requirements/release.lock
	$(COMPILE) --universal requirements/mosec.in --constraint requirements/dev.lock -o requirements/mosec.lock

venv: $(DEV_READY) ## Create .venv and install the project with its tools

.PHONY: image-venv
image-venv: ## Create .venv-image, which has the same with the images' Python
	$(MAKE) venv VENV=$(IMAGE_VENV) PYTHON=$(IMAGE_PYTHON)

# `make bench NAME=real` and `make bench-real` are the same.
.PHONY: bench
bench: $(addprefix bench-,$(filter $(NAME),$(BENCHMARKS))) ## Run a benchmark: NAME=real [ARGS=--record]; without NAME, list them
ifeq ($(filter $(NAME),$(BENCHMARKS)),)
	@awk -F ':.*## ' 'NF > 1 && sub(/^bench-/, "") { printf "  make bench NAME=%-16s %s\n", $$1, $$2 }' Makefile | sort
	@test -z "$(NAME)" || { echo "NAME: got '$(NAME)', expected one of the above" >&2; exit 2; }
endif

bench-real: $(DEV_READY) ## Published image and text models, compared with mosec and with no server (needs wrk)
	$(BIN)/python -m benchmarks.workloads.real $(ARGS)

bench-score: $(DEV_READY) ## Batch inference with saved functions, compared with scripts around them
	$(BIN)/python -m benchmarks.workloads.score_functions $(ARGS)

bench-interfaces: $(DEV_READY) ## Time of a saved function through JSON, CSV, V2, gRPC and the Python client
	$(BIN)/python -m benchmarks.serving.record_interfaces $(ARGS)

bench-tables: $(DEV_READY) ## CPU time of reading a CSV file, compared with pandas
	$(BIN)/python -m benchmarks.workloads.tables $(ARGS)

bench-photos: $(DEV_READY) ## Throughput for 1080p JPEGs, and latency of small photos while a large one is tiled (needs wrk)
	$(BIN)/python -m benchmarks.workloads.photos $(ARGS)

bench-breadth: $(DEV_READY) ## Ordinary ensembles with default settings, compared with the same objects behind mosec (needs wrk)
	$(BIN)/python -m benchmarks.workloads.breadth $(ARGS)

bench-functions: $(DEV_READY) ## Saved functions on their first start, compared with the same functions behind mosec (needs wrk)
	$(BIN)/python -m benchmarks.workloads.functions $(ARGS)

bench-neural-projects: $(DEV_READY) ## Six neural projects after `ensemblectl save`, compared with their own code behind mosec (needs wrk)
	$(BIN)/python -m benchmarks.workloads.neural_projects $(ARGS)

bench-analysis: $(DEV_READY) ## How often the default analysis passes a refit, and rejects a mistake
	$(BIN)/python -m benchmarks.workloads.analysis $(ARGS)

bench-shared-layers: $(DEV_READY) ## Folds with a frozen backbone or frozen lower layers, compared with OpenVINO behind mosec
	$(BIN)/python -m benchmarks.workloads.shared_layers $(ARGS)

bench-web-apps: $(DEV_READY) ## Flask and FastAPI apps after `ensemblectl save --app`, compared with gunicorn and uvicorn (needs wrk)
	$(BIN)/python -m benchmarks.workloads.web_apps $(ARGS)

bench-tabular-projects: $(DEV_READY) ## Twelve tabular projects after `ensemblectl save`, compared with their own code behind mosec (needs wrk)
	$(BIN)/python -m benchmarks.workloads.tabular_projects $(ARGS)
	$(BIN)/python -m benchmarks.workloads.tabular_unseen $(ARGS)

bench-records: $(DEV_READY) ## JSON records for tree ensembles, compared with their libraries and ONNX Runtime behind mosec (needs wrk)
	$(BIN)/python -m benchmarks.workloads.records $(ARGS)

bench-explanations: $(DEV_READY) ## Explanations of tree folds, compared with shap, and the latency of predictions beside them (needs wrk)
	$(BIN)/python -m benchmarks.workloads.explanations $(ARGS)

bench-tree-kernel: $(DEV_READY) ## CPU time of the tree kernel for each instruction set
	$(BIN)/python -m benchmarks.workloads.tree_kernel $(ARGS)

bench-autoscale: $(DEV_READY) ## The autoscaling policy compared with HPAs, in simulation (ENSEMBLES_TRACES=FOLDER adds traces)
	$(BIN)/python -m benchmarks.cluster.autoscale $(ARGS)

bench-before: $(DEV_READY) ## Throughput and latency compared with another commit: BASE=HEAD~1 [ONLY=planned] (needs wrk)
	$(BIN)/python -m benchmarks.serving.before $(ARGS)

bench-gateway-paths: $(DEV_READY) ## The gateway with and without gRPC bursts and JSON parsing in pieces (needs h2load)
	$(BIN)/python -m benchmarks.serving.gateway_paths $(ARGS)

bench-waits: $(DEV_READY) ## Latency of small requests while large ones are served
	$(BIN)/python -m benchmarks.serving.waits $(ARGS)

bench-grpc: $(DEV_READY) ## gRPC against an empty grpcio handler, and against HTTP (needs wrk and h2load)
	$(BIN)/python -m benchmarks.serving.grpc_beside_empty $(ARGS)
	$(BIN)/python -m benchmarks.serving.grpc_beside_http $(ARGS)

soak: $(DEV_READY) ## Check for wrong responses and leaks in ten minutes of load with injected faults (ARGS="--seconds 60")
	$(BIN)/python -m benchmarks.serving.soak $(ARGS)

bench-cascade: $(DEV_READY) ## Requests/s with and without a cascade (needs wrk)
	$(BIN)/python -m benchmarks.serving.cascade $(ARGS)

bench-folds: $(DEV_READY) ## Folds of one architecture, with and without model fusion (needs wrk)
	$(BIN)/python -m benchmarks.serving.folds $(ARGS)

bench-simulated: $(DEV_READY) ## Measured and predicted throughput on simulated GPUs
	$(BIN)/python -m benchmarks.planner.simulated $(ARGS)

bench-member-loop: $(DEV_READY) ## A saved function that calls twelve members in a loop on simulated GPUs, compared with a rule (needs wrk)
	$(BIN)/python -m benchmarks.serving.member_loop $(ARGS)

bench-operator: $(DEV_READY) ## The operator's resource usage with 1,000 ensembles on 1,000 nodes (builds a control plane once)
	$(BIN)/python -m benchmarks.cluster.operator_scale $(ARGS)

bench-cluster: $(DEV_READY) ## Seconds from kubectl apply to the first prediction (root on Linux)
	$(ENCLOSED) $(BIN)/python -m benchmarks.cluster.first_prediction $(ARGS)

bench-partition: $(DEV_READY) ## Recurrent models on two cores against one, and against the machine's capacity
	$(BIN)/python -m benchmarks.partition.partition $(ARGS)
	$(BIN)/python -m benchmarks.partition.partition_wide $(ARGS)

bench-papers: | $(BIN)/uv ## Both papers' experiments on every visible GPU, in one report (ARGS=--short takes 8 minutes; --rehearse needs no GPU)
	$(BIN)/python -m benchmarks.papers.install --uv $(BIN)/uv $(ARGS)
	build/papers/venv/bin/python -m benchmarks.papers.run $(ARGS)

bench-gpu-projects: $(DEV_READY) ## Four GPU projects after `ensemblectl save`, compared with their own code (needs wrk; rehearses without a GPU)
	$(BIN)/python -m benchmarks.gpu.gpu_projects $(ARGS)

bench-cuda-provider: $(DEV_READY) ## Engines, captures and memory of real architectures on ONNX Runtime's CUDA provider (needs no GPU)
	$(BIN)/python -m benchmarks.gpu.cuda_provider $(ARGS)

bench-planner: $(DEV_READY) ## Gain of the planner over its baseline, over many random problems
	$(BIN)/python -m benchmarks.planner.planner_sweep $(ARGS)

bench-simplex: $(DEV_READY) ## Planning time with the planner's simplex solver, compared with SciPy's HiGHS
	$(BIN)/python -m benchmarks.planner.simplex $(ARGS)

clean: ## Remove caches and the demo's models, but keep .venv
	rm -rf examples/digits/build build/digits-torch .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find $(CODE) -name __pycache__ -type d -prune -exec rm -rf {} +

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(0 if (3, 11) <= sys.version_info < (3, 15) else "Python 3.11 to 3.14 is needed")'
	$(PYTHON) -m venv $(VENV)

# Compiling every module is slow, and the demo imports few.
$(DEMO_READY): pyproject.toml requirements/demo.lock | $(BIN)/python
	$(INSTALL) --no-compile --no-deps --require-hashes --requirement requirements/demo.lock
	$(INSTALL) --no-build-isolation --no-deps --editable .
	@touch $@

$(TORCH_READY): $(DEMO_READY)
	$(INSTALL) --no-build-isolation --editable '.[torch]'
	@touch $@

# pip installs only uv, in the version and with the hashes of the lock file.
$(BIN)/uv: | $(BIN)/python
	awk '/^[a-z]/ {keep = /^uv==/} keep' requirements/dev.lock >$(VENV)/uv.lock
	$(INSTALL) --quiet --no-deps --require-hashes --requirement $(VENV)/uv.lock

$(DEV_READY): pyproject.toml requirements/dev.lock | $(BIN)/uv
	@echo "Installing the development tools and libraries, torch among them, into $(VENV)"
	$(UV_INSTALL) --compile-bytecode --require-hashes --requirement requirements/dev.lock
	$(UV_INSTALL) --no-build-isolation --no-deps --editable .
	@touch $@ $(DEMO_READY) $(TORCH_READY)

# Both distributions of ONNX Runtime write into the same folder.
$(GPU_READY): $(DEV_READY)
	@$(BIN)/python -c 'import sys; from ensemble_runtime.models.devices.nvidia import gpus; sys.exit(None if gpus() else "There is no NVIDIA GPU here")'
	$(BIN)/python -m pip uninstall --yes onnxruntime onnxruntime-gpu
	$(INSTALL) --no-build-isolation --editable '.[gpu]'
	@touch $@
