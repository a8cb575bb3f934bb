"""Measures the maximum variable input length of members, which most model files do not state."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.messages.profiling import DeviceRequest, MemberLengths
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.storage.cache import fetch_member, is_available_locally, verified_prepare_path
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import is_out_of_memory, make_batch, summarize_error
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.validation import find_max_length

logger = logging.getLogger(__name__)


def measure_lengths(request: DeviceRequest, cache: Path) -> Iterator[MemberLengths]:
    """Measure each member whose files are available locally; nothing is downloaded.

    Yields:
        ``{"member", "maxLength", "outputs"}``: the maximum input length, capped by the manifest's (None if all shapes
        are fixed), and the resulting length of each variable output. Members that run out of memory are skipped.

    Raises:
        EnsembleError: A member cannot be loaded.
    """
    bind(request.device)
    REAL_ROWS.fetch(request.verification, cache)
    for member in request.members:
        if all(is_available_locally(source, cache) for source in member.sources):
            found = fetch_member(member, cache)
            prepare = verified_prepare_path(found)
            model = load_member(member, found.path, request.inputs, request.outputs, request.device, prepare=prepare)
            try:
                longest = find_max_length(model, request.inputs)
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
                logger.warning(
                    "member '%s': out of memory at the maximum input length: %s", member.name, summarize_error(error)
                )
                continue
            outputs = {} if longest is None else _max_output_lengths(model, request.inputs, request.outputs, longest)
            yield {"member": member.name, "maxLength": longest, "outputs": outputs}


def _max_output_lengths(
    model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], length: int
) -> dict[str, int]:
    """Return the maximum length of each output that is proportional to the input length.

    Two lengths are compared to exclude outputs whose size depends on the content, such as detected boxes.
    """
    full, half = (_output_lengths(model, inputs, outputs, size) for size in (length, length // 2))
    return {name: size for name, size in full.items() if abs(2 * half.get(name, 0) - size) <= 4 < size}


def _output_lengths(
    model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], length: int
) -> dict[str, int]:
    """Return the largest variable dimension of each output for one input row of this length."""
    random = np.random.default_rng(0)
    try:
        results = model.predict(make_batch(inputs, 1, length, random))
    except Exception:  # warm-up reports this
        return {}
    lengths = {}
    for spec, result in zip(outputs, results, strict=True):
        if not spec.fixed and result.ndim == len(spec.shape) + 1:
            sizes = zip(result.shape[1:], spec.shape, strict=True)
            lengths[spec.name] = max(size for size, declared in sizes if declared == -1)
    return lengths
