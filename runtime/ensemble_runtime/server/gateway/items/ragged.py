"""Lets records whose tensors differ in shape share a V1 request. Pure.

They are padded to one shape, so that they are decoded and checked as one tensor. The lease removes the padding again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod

import numpy as np

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.columns import Field
from ensemble_runtime.server.gateway.protocol.json_pieces import MAX_SPLIT_VALUES
from ensemble_runtime.server.gateway.protocol.json_tensors import DeferredArray, list_elements
from ensemble_runtime.server.gateway.protocol.v1 import describe_field

Shape = tuple[int, ...]


def pad_field(field: Field, spec: TensorSpec) -> tuple[Field, Sequence[Shape]] | None:
    """Return the padded field and the shape of each item, or None if it needs no padding.

    Raises:
        RequestError: 400 if an item is not a tensor of this input, or if the padded tensor is too large.
    """
    items = field.data
    if not isinstance(items, list) or not items or not all(isinstance(item, list | DeferredArray) for item in items):
        return None
    empty = tuple(max(size, 0) for size in spec.shape)
    shapes = [empty if _is_empty(item) else item.shape for item in map(describe_field, items)]
    if len(set(shapes)) == 1 and shapes[0] != empty:
        return None
    for row, shape in enumerate(shapes):
        _check_shape(row, shape, spec)

    padded_shape = (len(items), *(max(1, *sizes) for sizes in zip(*shapes, strict=True)))
    if prod(padded_shape) > MAX_SPLIT_VALUES:
        raise bad_request(
            f"inputs: '{spec.name}': expected at most {MAX_SPLIT_VALUES} values once its rows are padded to one "
            "shape; send several requests"
        )
    filler = {Datatype.BYTES: "", Datatype.BOOL: False}.get(spec.datatype, 0)
    padded = np.full(padded_shape, filler, object)
    for row, (item, shape) in enumerate(zip(items, shapes, strict=True)):
        try:
            padded[row][tuple(map(slice, shape))] = list_elements(item, prod(shape)).reshape(shape)
        except ValueError as error:
            raise bad_request(f"inputs: '{spec.name}': row {row}: {error}") from None
    datatype = describe_field(filler).datatype
    return replace(field, shape=padded_shape, datatype=datatype, data=padded.ravel().tolist()), shapes


def _is_empty(item: Field) -> bool:
    if isinstance(item.data, DeferredArray):
        return item.data.is_empty
    return item.shape == (0,)


def _check_shape(row: int, shape: Shape, spec: TensorSpec) -> None:
    has_rank = len(shape) == len(spec.shape)
    if not has_rank or any(declared not in (-1, size) for size, declared in zip(shape, spec.shape, strict=True)):
        raise bad_request(f"inputs: '{spec.name}': row {row}: got the shape {list(shape)}, expected {list(spec.shape)}")
