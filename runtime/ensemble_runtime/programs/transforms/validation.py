"""Checks what a transform returns against its signature, and converts its exceptions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import numpy as np

from ensemble_runtime.config.member import MAX_PADDED_TEXT_BYTES
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.transforms.base import Array, InvalidItemError, Tensors, TransformError

_MAX_MESSAGE_LENGTH = 500


@contextmanager
def convert_errors(name: str, *, is_reading_item: bool = False) -> Iterator[None]:
    """Raise any exception of the transform `name` as an `InvalidItemError` or a `TransformError`."""
    try:
        yield
    except (InvalidItemError, TransformError):
        raise
    except (Exception, SystemExit) as error:
        message = " ".join(str(error).split())[:_MAX_MESSAGE_LENGTH]
        if is_reading_item and isinstance(error, ValueError | DataError):
            raise InvalidItemError(message) from error
        raise TransformError(f"transform {name} failed: {type(error).__name__}: {message}") from error


def conform_tensors(name: str, tensors: object, specs: Iterable[ItemSpec], rows: int | None = None) -> Tensors:
    """Return the tensors of `specs` in their datatypes.

    Args:
        name: The transform that returned the tensors.
        rows: The length of their batch axis; None if they have none.

    Raises:
        TransformError: A tensor is missing, or has another shape or kind of type.
        InvalidItemError: A text or a variable dimension exceeds its limit.
    """
    if not isinstance(tensors, Mapping):
        raise TransformError(f"transform {name} returned {type(tensors).__name__}, expected a dict of arrays by name")
    conformed = {}
    for spec in specs:
        if spec.name not in tensors:
            raise TransformError(f"transform {name} returned no '{spec.name}'; it returned {list(tensors)}")
        conformed[spec.name] = _conform_tensor(f"transform {name}: '{spec.name}'", tensors[spec.name], spec, rows)
    return conformed


def _conform_tensor(place: str, value: object, spec: ItemSpec, rows: int | None) -> Array:
    if spec.media_types and isinstance(value, bytes | bytearray | memoryview):
        return np.frombuffer(value, np.uint8)
    values = np.asarray(value)
    if spec.media_types and values.dtype == np.uint8 and values.ndim == 1:
        return values
    if spec.is_file:
        raise TransformError(f"{place}: got {values.dtype} of shape {list(values.shape)}, expected a file's bytes")
    _check_shape(place, values.shape, spec, rows)
    return _convert_text(place, values, spec) if spec.text else _convert_numbers(place, values, spec)


def _check_shape(place: str, shape: tuple[int, ...], spec: ItemSpec, rows: int | None) -> None:
    expected = spec.shape if rows is None else (rows, *spec.shape)
    if shape == expected:
        return
    is_same_rank = len(shape) == len(expected)
    if not is_same_rank or any(limit not in (-1, size) for size, limit in zip(shape, expected, strict=True)):
        raise TransformError(f"{place}: got the shape {list(shape)}, expected {list(expected)}")


def has_shape(shape: tuple[int, ...], spec: ItemSpec) -> bool:
    """Return whether the shape of one row is that of a spec, with any size in its variable dimensions."""
    if len(shape) != len(spec.shape):
        return False
    return all(declared in (-1, size) for size, declared in zip(shape, spec.shape, strict=True))


def check_row_lengths(tensors: Tensors, specs: Iterable[ItemSpec]) -> None:
    """Check that the variable dimensions of a row, or of a batch of rows, fit into the arena.

    Raises:
        InvalidItemError: One is empty or longer than `maxLength`.
    """
    for spec in specs:
        if spec.fixed:
            continue
        shape = tensors[spec.name].shape[-len(spec.shape) :]
        lengths = [size for size, declared in zip(shape, spec.shape, strict=True) if declared == -1]
        if min(lengths) < 1 or max(lengths) > spec.max_length:
            raise InvalidItemError(
                f"'{spec.name}': the item gives a row of shape {list(shape)}, expected variable dimensions from 1 to "
                f"{spec.max_length}; send another item, or raise `maxLength`"
            )


def _convert_text(place: str, values: Array, spec: ItemSpec) -> Array:
    if spec.is_unpadded:
        texts = [text.encode() if isinstance(text, str) else text for text in values.ravel().tolist()]
        return np.array(texts, object).reshape(values.shape)
    if values.dtype.kind in "UO":
        texts = [text.encode() if isinstance(text, str) else text for text in values.ravel().tolist()]
        if all(isinstance(text, bytes) for text in texts):
            # One long text would pad all others of its batch.
            if values.dtype.hasobject and spec.itemsize > MAX_PADDED_TEXT_BYTES:
                _check_text_size(place, max(map(len, texts), default=0), spec)
                return np.array(texts, object).reshape(values.shape)
            values = np.array(texts, np.bytes_).reshape(values.shape)
    if values.dtype.kind != "S":
        raise TransformError(f"{place}: got {values.dtype}, expected text")
    if values.itemsize > spec.itemsize:
        _check_text_size(place, np.char.str_len(values).max(initial=0), spec)
    return values


def _check_text_size(place: str, size: int, spec: ItemSpec) -> None:
    if size > spec.itemsize:
        raise InvalidItemError(f"{place}: a text is longer than `maxBytes`, {spec.itemsize}; shorten it")


def _convert_numbers(place: str, values: Array, spec: ItemSpec) -> Array:
    dtype = np.dtype(spec.numpy)
    if values.dtype == dtype:
        return values
    if dtype.kind == "f" and values.dtype.kind in "biuf":
        return values.astype(dtype)
    if values.dtype.kind in "biu":
        converted = values.astype(dtype)
        if np.array_equal(converted, values):
            return converted
    raise TransformError(f"{place}: got values of {values.dtype} that {spec.datatype} cannot hold; convert them")
