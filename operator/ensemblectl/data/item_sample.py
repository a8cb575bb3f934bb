"""Selects the items of `--data` on which transforms are profiled."""

from __future__ import annotations

import hashlib
import io
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemblectl.clients.gateway.files import FileValue, read_file
from ensemblectl.data.labels import read_held_out
from ensemblectl.data.sample import Sample, SampleFile

_MAX_ITEMS = 128
_MAX_BYTES = 64 * 2**20
"""No further item is added to a sample of this size."""


def read_item_sample(ensemble: InferenceEnsemble, file: SampleFile) -> Sample:
    """Read a data file as `evaluate` does, and select items from all over it, as `TransformProfileRequest.data`.

    Raises:
        DataError: The data is unreadable, or does not match the inputs of a request.
    """
    inputs = ensemble.spec.request_signature.inputs
    columns = read_held_out(ensemble, file.path, None, file.options).arrays
    total = len(columns[inputs[0].name])
    arrays: dict[str, Any] = {}
    digest = hashlib.sha256()
    size = 0
    for index in np.random.default_rng(0).permutation(total)[:_MAX_ITEMS]:
        for spec in inputs:
            values = _encode_value(spec, columns[spec.name][index])
            arrays[f"{index}/{spec.name}"] = values
            digest.update(repr(values.shape).encode() + values.tobytes())
            size += values.nbytes
        if size >= _MAX_BYTES:
            break
    content = io.BytesIO()
    np.savez(content, **arrays)
    return Sample(digest.hexdigest(), content.getvalue())


def _encode_value(spec: ItemSpec, value: Any) -> NDArray[Any]:
    """Return one input of an item as a transform receives it."""
    if spec.media_types and isinstance(value, FileValue):
        return np.frombuffer(read_file(value), np.uint8)
    values = np.asarray(value)
    if not spec.text:
        return values.astype(spec.numpy, copy=False)
    texts = [x if isinstance(x, bytes) else str(x).encode(errors="replace") for x in values.ravel().tolist()]
    return np.array(texts, np.bytes_).reshape(values.shape)
