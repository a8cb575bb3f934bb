#!/bin/bash
# Updates the lock files for `make lock`, and every file that repeats the images' versions. uv gets the arguments, such
# as `--upgrade-package pandas`. The images are constrained by dev.lock, so they have the libraries that the tests use.
set -euo pipefail
cd "$(dirname "$0")/.."

python=$(<.python-version)
oldest_python=3.11
uv_arguments=("$@")
cpu_builds=(requirements/cpu-builds.in --overrides requirements/cpu-builds.overrides)
image_extras=(--extra={azure,cli-core,data,grpc,openvino,otel,s3,tokenizers,trees})
as_tested=(--constraint requirements/dev.lock)
data=operator/ensemblectl/cluster/push/images/data

# Usage: lock NAME ARGUMENT...  The hashes are those of every platform's wheels.
lock() {
  .venv/bin/uv pip compile --quiet --generate-hashes --no-annotate --custom-compile-command 'make lock' \
    --output-file "requirements/$1.lock" "${@:2}" "${uv_arguments[@]}"
}

# Usage: lock_runtimes PYTHON SUFFIX
lock_runtimes() {
  local common=(pyproject.toml "${cpu_builds[@]}" "${image_extras[@]}" --python-platform linux --python-version "$1")
  lock "runtime-onnx$2" "${common[@]}" --extra runtime "${as_tested[@]}"
  lock "runtime-full$2" "${common[@]}" --extra gpu --extra torch-extras "${as_tested[@]}"
  # CUDA 12 needs an older torch than the tests have.
  lock "runtime-cuda12$2" "${common[@]}" --extra gpu-cuda12 --extra torch-extras \
    --constraint "requirements/runtime-onnx$2.lock"
}

any_python=(--universal --python-version "$oldest_python")
lock dev pyproject.toml requirements/build.in "${cpu_builds[@]}" --extra dev "${any_python[@]}"
lock demo pyproject.toml requirements/build.in --extra demo "${any_python[@]}" "${as_tested[@]}"
lock mosec requirements/mosec.in "${any_python[@]}" "${as_tested[@]}"

on_linux=(--python-platform linux --python-version "$python")
lock build requirements/build.in "${on_linux[@]}"
lock release requirements/release.in "${on_linux[@]}" "${as_tested[@]}"
lock operator pyproject.toml --extra operator "${on_linux[@]}" "${as_tested[@]}"
lock_runtimes "$python" ""
lock_runtimes "$oldest_python" "-py$oldest_python"

# `push` and the operator compare these versions with those of a folder.
for variant in onnx full cuda12; do
  { echo "python==$python"; grep -oE '^[a-z][^ ]+' "requirements/runtime-$variant.lock"; } >"$data/$variant.txt"
done
versions=$(grep -E '^(python|scikit-learn|xgboost-cpu)==' "$data/onnx.txt" | sed 's/-cpu//' | paste -sd ,)
sed -i "s/^  versions: .*/  versions: [${versions//,/, }]/" charts/ensembles/values.yaml
sed -i "s/^ARG PYTHON=.*/ARG PYTHON=$python/" operator/Dockerfile runtime/Dockerfile
