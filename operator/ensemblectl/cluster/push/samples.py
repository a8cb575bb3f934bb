"""Reduces a samples file to what pods use, so that the other records of the user's data stay on this machine."""

from __future__ import annotations

import zipfile
from dataclasses import replace
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.samples import REPLICA_REQUESTS, read_samples, write_samples
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemblectl.cluster.push.files import Bundle, LocalFile


def reduce_samples(spec: EnsembleSpec, bundle: Bundle, folder: Path) -> Bundle:
    """Return the samples file to upload. A smaller one is written into `folder`, and equal files give equal bytes.

    Raises:
        ManifestError: It is damaged, or of a later release.
    """
    (file,) = bundle.files
    if not zipfile.is_zipfile(file.path):  # it has no stored requests; `push` does not validate a file's format
        return bundle
    samples = read_samples(file.path)
    # Where a replica runs no stored request, the first one still provides real rows for profiles.
    count = REPLICA_REQUESTS if spec.transforms and not has_side_effects(spec) else 1
    synthetic = samples.provenance.synthetic
    if synthetic is None or len(samples.requests) <= count:  # without `synthetic`, a replica may read all requests
        return bundle

    provenance = replace(samples.provenance, synthetic=tuple(position for position in synthetic if position < count))
    path = folder / file.name
    sha256 = write_samples(path, replace(samples, requests=samples.requests[:count], provenance=provenance))
    return Bundle(sha256, (LocalFile(path, file.name, path.stat().st_size, sha256),))
