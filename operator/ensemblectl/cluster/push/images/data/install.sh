#!/bin/bash
# Resolves the lists in a folder of the build context, and changes only those packages of the image that differ.
set -euo pipefail
cd "$1"

if [[ ${PIP_INDEX_URL:-} =~ ://[^/]*@ ]]; then
  echo "--build-arg: got a URL with credentials, which the image would record; pass it with --secret" >&2
  exit 2
fi

resolved=/opt/ensembles/requirements.txt
export UV_PYTHON=/opt/ensembles/bin/python UV_CACHE_DIR=/opt/builder/cache UV_SYSTEM_CERTS=true
with_mirrors() { bash /src/shared/with-mirrors.sh "$@"; }
uv() { with_mirrors /opt/builder/bin/uv "$@"; }
mapfile -t wheel_options < <(sed 's/^/--only-binary=/' only-binary.txt)

install_packages() {
  # uv keeps the versions in an existing output file wherever the requirements allow them. The first of a name counts.
  : >>$resolved
  awk -F == '!seen[$1]++' trained.txt $resolved preferred.txt >/opt/builder/all.txt
  uv pip compile requirements.in --output-file /opt/builder/all.txt --excludes excluded.txt --python $UV_PYTHON \
    --quiet --no-header --no-annotate "${wheel_options[@]}" || return

  # Other packages may require several builds of OpenCV, which write the same files. Only headless ones need no libGL.
  awk '/^opencv(-contrib)?-python(-headless)?==/ { if (builds++) next; sub(/python==/, "python-headless==") } 1' \
    /opt/builder/all.txt >$resolved
  if grep -q '^nvidia-cudnn-cu12=' $resolved && grep -q '^nvidia-cudnn-cu13=' $resolved; then
    echo "error: the packages need cuDNN for both CUDA 12 and 13; pin torch in trainedWith, or pass another --variant" >&2
    exit 1
  fi
  uv pip sync $resolved "${wheel_options[@]}"
}

python -m venv /opt/builder
with_mirrors /opt/builder/bin/pip install --quiet --no-cache-dir uv==0.14.1

if ! install_packages; then
  if grep -qx :all: only-binary.txt || command -v g++ >/dev/null; then
    exit 1
  fi
  echo "a package without a wheel may need a compiler; repeating the installation with one"
  export DEBIAN_FRONTEND=noninteractive
  apt-get update -qq
  apt-get install -qq --no-install-recommends g++ make >/dev/null
  install_packages
  apt-get purge -qq --auto-remove g++ make >/dev/null
  rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/*
fi
rm -rf /opt/builder
grep -vxFf $resolved trained.txt | sed 's/.*/warning: the image has another version than &/' || true

# Pods cannot write bytecode, and the official Python images have none for the standard library.
stdlib=$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
python -m compileall -qq -j 0 -x '/tests?/' /opt/ensembles/lib "$stdlib" || echo "some files are compiled on import"
