#!/bin/bash
# Builds and pushes the images for `make images`, whose variables are in the environment. The builder gets the arguments.
#
# Build arguments that name a package mirror become secrets. Builders print build arguments, or record them in an
# image's history, and a mirror's URL may hold a password.
set -euo pipefail

version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
default_python=$(<.python-version)
read -ra builder <<<"${BUILDER:-docker}"
options=()

fail() {
  echo "$1" >&2
  exit 2
}

add_build_argument() {
  local name=${1%%=*}
  if [[ $name != PIP_INDEX_URL && $name != TORCH_INDEX ]]; then
    options+=(--build-arg "$1")
    return
  fi
  if [[ $1 == *=* ]]; then # otherwise the value comes from the environment
    export "$1"
  fi
  if [[ -z ${!name:-} ]]; then
    return
  fi
  options+=(--secret "id=$name,env=$name")
  if [[ $name == TORCH_INDEX ]]; then # it changes the image's content, and secrets are not part of a cache key
    options+=(--build-arg "$name=$(cksum <<<"${TORCH_INDEX##*@}" | tr ' ' -)")
  fi
}

# Usage: publish IMAGE OPTION...
publish() {
  # Secret mounts need BuildKit, which is the default since Docker 23.
  DOCKER_BUILDKIT=1 "${builder[@]}" build "${options[@]}" "${@:2}" --tag "$REGISTRY/$1" .
  "${builder[@]}" push "$REGISTRY/$1"
}

[[ -n ${REGISTRY:-} ]] || fail "REGISTRY: got nothing, expected a name such as ghcr.io/OWNER"
if [[ $* != *--platform* ]]; then # the default is that of most nodes, whichever machine builds the images
  options+=(--platform "${PLATFORM:-${DOCKER_DEFAULT_PLATFORM:-linux/amd64}}")
fi
while (($#)); do
  case $1 in
    --build-arg) shift && add_build_argument "$1" ;;
    --build-arg=*) add_build_argument "${1#*=}" ;;
    *) options+=("$1") ;;
  esac
  shift
done

if [[ $PYTHON == "$default_python" ]]; then
  suffix=
  publish "ensemble-operator:$version" --file operator/Dockerfile
else
  suffix=-py$PYTHON
  [[ -e requirements/runtime-onnx$suffix.lock ]] ||
    fail "PYTHON: got $PYTHON, expected $default_python or 3.11; for another, use \`ensemblectl push --build-image\`"
fi
for variant in ${VARIANTS:-onnx full cuda12}; do
  publish "ensemble-runtime:$version-$variant$suffix" \
    --file runtime/Dockerfile --build-arg "PYTHON=$PYTHON" --build-arg "VARIANT=$variant"
done
