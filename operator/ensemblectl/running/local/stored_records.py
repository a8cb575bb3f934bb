"""Turns the records that `save` has stored into the inputs of a client."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.requests import StoredRequest
from ensemble_runtime.checks.results import decode_texts
from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.data.tables.file_values import NAME_SUFFIX
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.migrations.saved_folders import find_saved_samples
from ensemblectl.clients.gateway.files import SampledFile, to_object_array
from ensemblectl.running.local.models import fetch_samples_file


def to_client_inputs(request: StoredRequest, spec: EnsembleSpec) -> dict[str, NDArray[Any]]:
    """Return the inputs with which a client sends a stored request."""
    inputs = {}
    for tensor in spec.request_signature.inputs:
        values = request.inputs[tensor.name]
        if tensor.is_file:
            names = request.inputs.get(tensor.name + NAME_SUFFIX, [b""] * len(values))
            files = [SampledFile(name.decode(), file.tobytes()) for name, file in zip(names, values, strict=True)]
            inputs[tensor.name] = to_object_array(files)
        else:
            inputs[tensor.name] = decode_texts(values)
    return inputs


def read_load_inputs(spec: EnsembleSpec) -> dict[str, NDArray[Any]] | None:
    """Return the records with which saved functions may be put under load, or None if synthetic rows will do.

    Raises:
        EnsembleError: No record may run, or none is stored.
    """
    options = find_functions_options(spec)
    if options is None:
        return None
    if options.side_effects:
        raise ManifestError("--measure: the saved functions have side effects, and a trial repeats records; omit it")
    inputs = read_stored_inputs(spec, max_requests=1)
    if inputs is None:
        raise ManifestError(
            "--measure: saved functions need the records of `verification`; restore it, or omit the flag"
        )
    return inputs


def read_stored_inputs(spec: EnsembleSpec, max_requests: int) -> dict[str, NDArray[Any]] | None:
    """Return the records of the first stored requests, or None if there are none.

    Raises:
        EnsembleError: The file is missing or damaged.
    """
    source = find_saved_samples(spec.transforms, spec.verification)
    if source is None:
        return None
    samples = read_samples(fetch_samples_file(source), max_requests=max_requests)
    batches = [to_client_inputs(request, spec) for request in samples.requests[:max_requests]]
    if not batches:
        return None
    return {name: _join_batches([batch[name] for batch in batches]) for name in batches[0]}


def _join_batches(batches: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Records that differ in shape become an array of arrays."""
    if len({batch.shape[1:] for batch in batches}) == 1:
        return np.concatenate(batches)
    return to_object_array(itertools.chain.from_iterable(batches))
