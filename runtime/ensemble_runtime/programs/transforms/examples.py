"""Synthetic items and outputs, with which transforms are profiled and checked without any member."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import OutputKind
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.data.tables.synthetic import make_synthetic_rows
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.programs.transforms.chain import Chain

_DEFAULT_LENGTH = 256
"""The size of an item's variable dimension, unless `TransformContext.example_shape` or `maxLength` says otherwise."""
_OBJECTS = 10
"""The number of boxes in a synthetic detection. The other rows of the output are padding."""


def make_example_item(chain: Chain, seed: int = 0) -> Tensors | None:
    """Return the first transform's example, or else synthetic values. A file cannot be made up, which gives None."""
    first = chain.transforms[0]
    example = first.make_example()
    if example is not None:
        return example
    if any(spec.is_file for spec in chain.signature.inputs):
        return None
    return make_synthetic_inputs(chain.signature.inputs, np.random.default_rng(seed), first.context.example_shape)


def make_synthetic_inputs(
    specs: Sequence[ItemSpec], random: np.random.Generator, example_shape: Sequence[int] | None = None
) -> Tensors:
    """Return synthetic values for some inputs of one item. `example_shape` has their variable dimensions."""
    item = {}
    for spec in specs:
        lengths = example_shape or (min(_DEFAULT_LENGTH, spec.max_length),)
        shape = (1, *_fill_shape(spec, lengths))
        rows = make_synthetic_rows(shape, np.dtype(spec.numpy), random, spec.examples, spec.column_types)
        item[spec.name] = rows[0, ...]
    return item


def make_row_outputs(chain: Chain, row: Tensors, random: np.random.Generator) -> Tensors:
    """Return plausible combined outputs for one row. Their variable dimensions follow those of its inputs."""
    lengths = [
        size
        for spec in chain.row_signature.inputs
        for size, declared in zip(row[spec.name].shape, spec.shape, strict=True)
        if declared == -1
    ]
    outputs = chain.row_signature.outputs
    combined = {spec.name: _make_output(spec, _fill_shape(spec, lengths or [1]), random) for spec in outputs}
    readers = [transform for transform in chain.transforms if transform.options.reads_members]
    members = readers[0].context.members if readers else ()
    own = {format_member_output(name, member): values for name, values in combined.items() for member in members}
    return combined | own


def _fill_shape(spec: ItemSpec, lengths: Sequence[int]) -> tuple[int, ...]:
    """Return a shape with the lengths in its variable dimensions, in order. The last length repeats."""
    remaining = iter(lengths)
    return tuple(next(remaining, lengths[-1]) if size == -1 else size for size in spec.shape)


def _make_output(spec: ItemSpec, shape: tuple[int, ...], random: np.random.Generator) -> Array:
    dtype = np.dtype(spec.numpy)
    if dtype.kind != "f":
        return np.zeros(shape, dtype)
    if spec.kind is OutputKind.DETECTION:
        boxes = np.zeros(shape, dtype)
        objects = boxes[:_OBJECTS]
        objects[:, :2] = random.uniform(0, 32, (len(objects), 2))
        objects[:, 2:4] = objects[:, :2] + 16
        objects[:, 4] = np.sort(random.uniform(0.5, 1, len(objects)))[::-1]
        return boxes
    return np.asarray(random.random(shape, np.float32), dtype)
