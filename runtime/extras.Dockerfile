# Adds extras to a runtime image of the operator's version, for example for the chart's default images. The image of one
# ensemble comes from `ensemblectl push --build-image`. Build from the root of the repository:
#   docker build -f runtime/extras.Dockerfile -t ensemble-runtime:nnunet --build-arg BASE=ensemble-runtime:full \
#     --build-arg EXTRAS=nnunet .
#   ... --build-arg EXTRAS=autogluon --build-arg PACKAGES=autogluon.tabular==1.6.3   pins the version that trained a model
#   ... --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu   torch without CUDA, on top of the `onnx` image
ARG BASE=ensemble-runtime:onnx

FROM ${BASE} AS build
USER 0
# The image's history records these arguments. Pass a mirror's URL with credentials as a secret of the same name, as in
# `--secret id=PIP_INDEX_URL,env=PIP_INDEX_URL`. TORCH_INDEX also needs its argument, without the credentials.
ARG PIP_INDEX_URL
ARG EXTRAS
ARG PACKAGES=
ARG TORCH_INDEX=
COPY operator/ensemblectl/cluster/push/images/data/with-mirrors.sh /opt/
# The runtime images have no pip. A temporary one keeps the installed packages wherever the extras allow their versions.
# `s3` is named so that AutoGluon's boto3 does not install a botocore that s3fs excludes.
# The image has the CPU build of XGBoost, whose files the extras' `xgboost` would overwrite.
RUN --mount=type=secret,id=PIP_INDEX_URL --mount=type=secret,id=TORCH_INDEX \
    set -eu; \
    if printenv PIP_INDEX_URL TORCH_INDEX PACKAGES | grep -qE '://[^/ ]*@'; then \
      echo "--build-arg: got a URL with credentials, which the image would record; pass it with --secret" >&2; exit 2; \
    fi; \
    : "${EXTRAS:?pass --build-arg EXTRAS=NAME}"; \
    python -m venv /tmp/builder; \
    install="/tmp/builder/bin/pip --python /opt/ensembles/bin/python install --no-cache-dir"; \
    python -c 'import sys, ensemble_runtime.util.installation as i; print(*i.list_requirements(sys.argv[1].split(",")), sep="\n")' \
      "${EXTRAS},s3" > /tmp/builder/extras.txt; \
    sed -i 's/^xgboost>/xgboost-cpu>/' /tmp/builder/extras.txt; \
    if [ -n "$(printenv TORCH_INDEX)" ]; then \
      bash /opt/with-mirrors.sh sh -c '"$@" --index-url "$(printenv TORCH_INDEX)"' - $install 'torch<2.16' torchvision; \
    fi; \
    bash /opt/with-mirrors.sh $install --requirement /tmp/builder/extras.txt $(printenv PACKAGES); \
    rm -rf /tmp/builder
USER 65532:65532
