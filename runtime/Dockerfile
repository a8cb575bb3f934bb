# The runtime, without kopf. Build from the root of the repository:
#   docker build -f runtime/Dockerfile -t ensemble-runtime:onnx .                        ONNX members on CPUs
#   docker build -f runtime/Dockerfile -t ensemble-runtime:full --build-arg VARIANT=full .   all formats, CPUs and GPUs
#   ... --build-arg VARIANT=cuda12   the same with CUDA 12, for older drivers and GPUs
#   ... --build-arg VARIANT=full --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu   all formats, CPUs alone
#   ... --build-arg PYTHON=3.11   for folders whose pickles need that version
# `make lock` copies the default from .python-version.
ARG PYTHON=3.14
ARG BASE=docker.io/library/python:${PYTHON}-slim-bookworm

FROM ${BASE} AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# A mirror of PyPI. If its URL has credentials, pass `--secret id=PIP_INDEX_URL,env=PIP_INDEX_URL` instead.
ARG PIP_INDEX_URL
WORKDIR /src
COPY operator/ensemblectl/cluster/push/images/data/with-mirrors.sh /src/
COPY requirements requirements
ARG PYTHON
# Two environments: one with pip that builds and installs, and the one that goes into the image.
# A lock file is complete. If pip resolved it again, a new release of a dependency with extras would fail the build.
RUN --mount=type=secret,id=PIP_INDEX_URL \
    python${PYTHON} -m venv /opt/builder \
 && bash /src/with-mirrors.sh /opt/builder/bin/pip install --no-deps --require-hashes --requirement requirements/build.lock \
 && python${PYTHON} -m venv --without-pip /opt/ensembles
ENV INSTALL="/opt/builder/bin/pip --python /opt/ensembles/bin/python install --no-deps --require-hashes --requirement"
ARG VARIANT=onnx
# A secret of the same name replaces its value. The argument is still needed, because secrets are not in a cache key.
ARG TORCH_INDEX=
# Wheels of another index have other hashes: torch and torchvision are then pinned by version alone, the rest by hash.
RUN --mount=type=secret,id=PIP_INDEX_URL --mount=type=secret,id=TORCH_INDEX \
    set -eu; \
    suffix=$(test ! -e requirements/runtime-onnx-py${PYTHON}.lock || echo -py${PYTHON}); \
    lock=requirements/runtime-${VARIANT}${suffix}.lock; \
    if [ "${VARIANT}" = full ] && [ -n "$(printenv TORCH_INDEX)" ]; then \
      awk '/^[a-z]/ {keep = !/^(torch|triton|cuda-|nvidia-[cn]|onnxruntime-gpu)/} keep' "$lock" > rest.lock; \
      bash /src/with-mirrors.sh ${INSTALL} requirements/runtime-onnx${suffix}.lock; \
      bash /src/with-mirrors.sh ${INSTALL} rest.lock; \
      pins=$(grep -oE '^(torch|torchvision)==[^ ]+' "$lock"); \
      bash /src/with-mirrors.sh sh -c '"$@" --index-url "$(printenv TORCH_INDEX)"' - \
        /opt/builder/bin/pip --python /opt/ensembles/bin/python install --no-deps $pins; \
    else \
      bash /src/with-mirrors.sh ${INSTALL} "$lock"; \
    fi
COPY . .
# The tree kernel is compiled here, so that no pod waits for it.
RUN /opt/builder/bin/pip wheel --no-build-isolation --no-deps --wheel-dir /wheels . \
 && /opt/builder/bin/pip --python /opt/ensembles/bin/python install --no-index --no-deps /wheels/*.whl \
 && /opt/ensembles/bin/python -m ensemble_runtime.models.engines.trees.compiler \
 && find /opt/ensembles -type d -name tests -prune -exec rm -rf {} +

FROM ${BASE}
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends libgomp1 \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/*
# The base image has no bytecode of the standard library, and a pod's file system is read-only.
RUN python3 -c 'import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path("stdlib"), quiet=2)'
COPY --from=build /opt/ensembles /opt/ensembles
# The NVIDIA container toolkit mounts the driver's libraries and registers them with the loader. GKE's device plugin
# only mounts them at /usr/local/nvidia.
ENV PATH=/opt/ensembles/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib
# A number, so that Kubernetes can see that it is not root.
USER 65532:65532
EXPOSE 8000
ENTRYPOINT ["ensemble-runtime"]
