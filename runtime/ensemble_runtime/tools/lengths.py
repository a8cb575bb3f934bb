"""Finds the longest rows of variable shape that a member takes: most files do not say."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from ensemble_runtime.backends.base import Model
from ensemble_runtime.backends.checks import is_out_of_memory, random_rows, summarize_error
from ensemble_runtime.config import Device, Member, Schema, TensorSpec
from ensemble_runtime.devices.binding import bind
from ensemble_runtime.members.loader import load_member
from ensemble_runtime.members.validation import find_max_length
from ensemble_runtime.storage.cache import fetch_member, is_available_locally, verified_prepare_path

logger = logging.getLogger(__name__)


class LengthsRequest(Schema):
    """Members, and what they are said to take and to put out."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    device: Device


def measure_lengths(request: LengthsRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Run each member whose file is on this machine; nothing is downloaded.

    Yields:
        ``{"member", "maxLength", "outputs"}``: the longest rows that it takes, up to what the manifest allows, and for
        each output the longest of its variable dimensions then. None where all inputs' shapes are fixed. Members
            whose longest rows have no room on the device are left out.

    Raises:
        EnsembleError: a member cannot be loaded.
    """
    bind(request.device)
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
                    "member '%s': no room here for its longest rows: %s", member.name, summarize_error(error)
                )
                continue
            outputs = {} if longest is None else _max_output_lengths(model, request.inputs, request.outputs, longest)
            yield {"member": member.name, "maxLength": longest, "outputs": outputs}


def _max_output_lengths(
    model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], length: int
) -> dict[str, int]:
    """What the longest rows give, where that follows from their length: as much, or less by strides.

    Learnt from two lengths, since the number of e.g. the boxes that are found in a row follows from what is in it.
    """
    whole, half = (_output_lengths(model, inputs, outputs, size) for size in (length, length // 2))
    return {name: size for name, size in whole.items() if abs(2 * half.get(name, 0) - size) <= 4 < size}


def _output_lengths(
    model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], length: int
) -> dict[str, int]:
    """The longest variable dimension of each output for a row of a length."""
    random = np.random.default_rng(0)
    try:
        answers = model.predict([random_rows(spec, 1, length, random) for spec in inputs])
    except Exception:  # told at warm-up
        return {}
    return {
        spec.name: max(size for size, dim in zip(answer.shape[1:], spec.shape, strict=True) if dim == -1)
        for spec, answer in zip(outputs, answers, strict=True)
        if not spec.fixed and answer.ndim == len(spec.shape) + 1
    }
