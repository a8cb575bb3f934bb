# Adds extras to a runtime image of the operator's version, for example for the chart's default images. The image of one
# ensemble comes from `ensemblectl push --build-image`. Build from the root of the repository:
#   docker build -f runtime/extras.Dockerfile -t ensemble-runtime:nnunet --build-arg BASE=ensemble-runtime:full \
#     --build-arg EXTRAS=nnunet .
#   ... --build-arg EXTRAS=autogluon --build-arg PACKAGES=autogluon.tabular==1.6.3   pins the version that trained a model
#   ... --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu   torch without CUDA, on top of the `onnx` image
ARG BASE=ensemble-runtime:onnx

FROM ${BASE} AS build
USER 0
# A mirror of PyPI, for builds without Internet access.
ARG PIP_INDEX_URL
ARG EXTRAS
ARG PACKAGES=
ARG TORCH_INDEX=
# The runtime images have no pip. A temporary one keeps the installed packages wherever the extras allow their versions.
# `s3` is named so that AutoGluon's boto3 does not install a botocore that s3fs excludes.
RUN set -eu; \
    : "${EXTRAS:?pass --build-arg EXTRAS=NAME}"; \
    apt-get update; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends python3-venv; \
    /usr/bin/python3 -m venv /tmp/builder; \
    install="/tmp/builder/bin/pip --python /opt/ensembles/bin/python install --no-cache-dir"; \
    version=$(python -c 'from importlib.metadata import version; print(version("ensemblectl"))'); \
    if [ -n "${TORCH_INDEX}" ]; then $install --index-url "${TORCH_INDEX}" 'torch<2.16' torchvision; fi; \
    $install "ensemblectl[${EXTRAS},s3]==${version}" ${PACKAGES}; \
    apt-get purge -y --auto-remove python3-venv; \
    rm -rf /tmp/builder /var/lib/apt/lists/* /var/cache/apt /var/log/*
USER 65532:65532
