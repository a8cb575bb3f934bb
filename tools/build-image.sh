#!/bin/bash
# Runs a build command for `make images`, and turns the build arguments that name a package mirror into secrets.
# Builders print build arguments, or record them in an image's history, and a mirror's URL may hold a password.
set -euo pipefail

command=()

add_build_argument() {
  local name=${1%%=*}
  if [[ $name != PIP_INDEX_URL && $name != TORCH_INDEX ]]; then
    command+=(--build-arg "$1")
    return
  fi
  if [[ $1 == *=* ]]; then # otherwise the value comes from the environment
    export "$1"
  fi
  if [[ -z ${!name:-} ]]; then
    return
  fi
  command+=(--secret "id=$name,env=$name")
  if [[ $name == TORCH_INDEX ]]; then # it changes the image's content, and secrets are not part of a cache key
    command+=(--build-arg "$name=$(cksum <<<"${TORCH_INDEX##*@}" | tr ' ' -)")
  fi
}

while (($#)); do
  case $1 in
    --build-arg) shift && add_build_argument "$1" ;;
    --build-arg=*) add_build_argument "${1#*=}" ;;
    *) command+=("$1") ;;
  esac
  shift
done

# Secret mounts need BuildKit, which is the default since Docker 23.
DOCKER_BUILDKIT=1 exec "${command[@]}"
