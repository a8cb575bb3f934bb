#!/bin/bash
# Runs a step of an image's build with the URLs of the package mirrors, and keeps their credentials out of its log.
#
# The URLs come from secret mounts, which are in no layer and no history. A build argument of the same name serves for a
# mirror without credentials. No RUN line may expand one, because BuildKit prints each line with its values.
set -euo pipefail

# pip prints a token that takes the place of the user name, and some errors quote the URL of a proxy.
redactions='s#://[^[:space:]]*@#://***@#g'

for name in PIP_INDEX_URL TORCH_INDEX; do
  if [ -s "/run/secrets/$name" ]; then
    export "$name=$(cat "/run/secrets/$name")"
  fi
  # Some mirrors have their token in the path instead. Any long part of it may be one.
  url=${!name:-}
  for part in $(grep -oE '[[:alnum:]_-]{16,}' <<<"${url#*://*/}"); do
    redactions+=";s#$part#***#g"
  done
done
if [ -n "${PIP_INDEX_URL:-}" ]; then
  export UV_DEFAULT_INDEX="$PIP_INDEX_URL"
fi

"$@" 2>&1 | sed --unbuffered --regexp-extended "$redactions"
