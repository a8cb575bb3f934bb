"""Lets a member with serialized arguments start without a samples file, although no synthetic row is valid for it."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping

import numpy as np

from ensemble_runtime.config import Datatype
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.programs.functions.layout import MemberLayout
from ensemble_runtime.programs.functions.serialization.tensors import has_header
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.programs.transforms.chain import count_rows

logger = logging.getLogger(__name__)


def is_synthetic(layout: MemberLayout, inputs: Tensors) -> bool:
    """Return whether no row holds the serialized arguments that a member needs. Those of a request always do."""
    arguments = layout.arguments
    return arguments.is_serialized and not any(map(has_header, inputs[arguments.tensors[0]]))


def make_placeholders(
    layout: MemberLayout, outputs: Mapping[str, tuple[str, list[int]]], inputs: Tensors
) -> dict[str, Array]:
    """Return zeros for each output, given its datatype and its shape."""
    if not REAL_ROWS.tensors:
        _warn_once(layout.member)
    placeholders = {}
    for name, (datatype, shape) in outputs.items():
        dtype = "S1" if datatype == Datatype.BYTES else Datatype(datatype).numpy
        placeholders[name] = np.zeros((count_rows(inputs), *map(abs, shape)), dtype)
    return placeholders


@functools.cache
def _warn_once(member: str) -> None:
    logger.warning("member '%s' is neither warmed up nor measured: that needs the rows of `verification`", member)
