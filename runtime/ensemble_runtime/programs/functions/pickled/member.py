"""Runs a callable, or a model that could not be exported, as a Python member.

A server warms up and measures a member on synthetic rows unless it has a samples file. No synthetic row is valid for
a member whose arguments are serialized, so that one returns zeros for them, and can still start.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from ensemble_runtime.config import Datatype
from ensemble_runtime.data.tables.frames import group_rows
from ensemble_runtime.models.backends.python import LoadContext
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.devices.placement import Placement, apply_placement
from ensemble_runtime.programs.functions.layout import CLASSES_KEY, MemberLayout
from ensemble_runtime.programs.functions.pickled.archive import PLACEMENT_KEY, read_archive, use_own_modules
from ensemble_runtime.programs.functions.serialization.tensors import has_header
from ensemble_runtime.programs.functions.structures import serialize
from ensemble_runtime.programs.functions.tensors.calls import call_model
from ensemble_runtime.programs.functions.tensors.values import decode_value
from ensemble_runtime.programs.transforms.base import Array, Tensors, slice_rows, take_row
from ensemble_runtime.programs.transforms.chain import count_rows

logger = logging.getLogger(__name__)


class SavedCallable:
    """The base of the class in a saved member's ``model.py``, which only adds the signature."""

    outputs: dict[str, tuple[str, list[int]]]
    widens_halves = False
    """See `Placement`."""

    def load(self, context: LoadContext) -> None:
        placement = Placement(context.device, self.widens_halves)
        layout, objects = read_archive(context.folder, context.threads, placement)
        self._layout = MemberLayout.model_validate_json(layout).allow_classes(objects.get(CLASSES_KEY, ()))
        self._model = objects["model"]
        self._objects = objects

    def predict(self, inputs: Tensors) -> dict[str, Array]:
        if is_synthetic(self._layout, inputs):
            return make_placeholders(self._layout, self.outputs, inputs)
        with apply_placement(self._objects[PLACEMENT_KEY]), use_own_modules(self._objects):
            return predict_rows(self._model, self._layout, inputs, self._objects.get("preprocess"))


def predict_rows(
    model: Any, layout: MemberLayout, rows: Tensors, preprocess: Callable[[Any], Any] | None = None
) -> dict[str, Array]:
    """Return a model's outputs for rows of the pipeline, by the names of their tensors.

    Args:
        preprocess: The preprocessing function, if it runs in the member.

    Raises:
        Exception: Anything that the model raises. A `RuntimeError` if its output has another structure than before.
    """
    if layout.runs_alone:
        count = len(next(iter(rows.values())))
        calls = [take_row(rows, row) if layout.packs_rows else slice_rows(rows, row, 1) for row in range(count)]
        return concatenate([_predict_once(model, layout, tensors, preprocess) for tensors in calls])
    groups = group_rows([column for leaf in layout.arguments.leaves for column in leaf.columns], rows)
    if groups is None:
        return _predict_once(model, layout, rows, preprocess)
    return concatenate([_predict_once(model, layout, select_rows(rows, group), preprocess) for group in groups], groups)


def _predict_once(
    model: Any, layout: MemberLayout, tensors: Tensors, preprocess: Callable[[Any], Any] | None
) -> dict[str, Array]:
    arguments = decode_value(layout.arguments, tensors)
    if preprocess is not None:
        arguments = preprocess(arguments)
    structure, arrays = call_model(model, layout.call, arguments, keeps_objects=layout.output.is_serialized)
    if layout.output.is_serialized:
        arrays = serialize(structure, arrays)
    elif structure != layout.output.structure:
        raise RuntimeError("the model's output has another structure than for the sample")
    if layout.wraps_output:
        arrays = [values[np.newaxis] for values in arrays]
    return dict(zip(layout.output.tensors, arrays, strict=True))


def select_rows(batch: Tensors, rows: Array) -> dict[str, Array]:
    """Return some rows of a batch."""
    return {name: values[rows] for name, values in batch.items()}


def concatenate(batches: list[dict[str, Array]], groups: list[Array] | None = None) -> dict[str, Array]:
    """Join batches. If they are the results of `groups`, their rows return to their original order."""
    joined = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
    return joined if groups is None else select_rows(joined, np.argsort(np.concatenate(groups)))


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
