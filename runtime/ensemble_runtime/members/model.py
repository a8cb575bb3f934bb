"""The interface of loaded models."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.texts import _encode_texts

Array = NDArray[Any]


_DTYPES = {datatype: np.dtype(datatype.numpy) for datatype in Datatype}
_TEXT = Datatype.BYTES  # a class of choices looks its members up slowly


def dtype_of(spec: TensorSpec) -> np.dtype[Any]:
    """The numpy type of a tensor's elements; a look-up, since it is asked for on every batch."""
    datatype = spec.datatype
    return _DTYPES[datatype] if datatype is not _TEXT else np.dtype(spec.numpy)


class Model(Protocol):
    """A member that is ready to compute."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Compute one batch.

        Args:
            inputs: One array for each input of the manifest, in its order and datatype, of shape (rows, *shape).
                They are only read, and not kept beyond the call.

        Returns:
            One array for each output of the manifest, in its order and datatype, of shape (rows, *shape). They may be
            overwritten by the next call of the same model.

        Raises:
            Exception: whatever the model raises on these rows.
        """


def cast_output(array: Array, spec: TensorSpec) -> Array:
    """The output in the datatype and with the axes that the manifest declares.

    Raises:
        ModelInvalidError: the cast would lose more than precision or range, e.g. FP32 to INT64.
    """
    if array.ndim != len(spec.shape) + 1:
        array = reshape_unit_axes(array, spec.shape)
    wanted = _DTYPES[spec.datatype]
    if array.dtype == wanted:
        return array
    if spec.text:
        return _encode_texts(array, spec)
    if not np.can_cast(array.dtype, wanted, "same_kind"):
        found = "text" if array.dtype.kind == "O" else array.dtype.name
        raise ModelInvalidError(
            f"output '{spec.name}': the model gives {found}, the manifest says {spec.datatype.value}; "
            f"change its `datatype`, or name another output in the member's `outputs`"
        )
    return array.astype(wanted)


def reshape_unit_axes(array: Array, shape: Sequence[int]) -> Array:
    """Rows in a shape that differs by axes of length 1 alone, e.g. (rows,) as (rows, 1); any others as they are.

    Args:
        array: The batch axis first.
        shape: What a row should have; -1 is variable.
    """
    row = array.shape[1:]
    if not is_same_shape_squeezed(row, shape):
        return array
    sizes = iter([size for size in row if size != 1])
    return array.reshape(len(array), *(1 if size == 1 else next(sizes) for size in shape))


def is_same_shape_squeezed(found: Sequence[int], shape: Sequence[int]) -> bool:
    """Whether two shapes of a row differ by axes of length 1 alone; -1 is any length."""
    some, others = ([size for size in sizes if size != 1] for sizes in (found, shape))
    return len(some) == len(others) and all(a == b or -1 in (a, b) for a, b in zip(some, others, strict=True))
