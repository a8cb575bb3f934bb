"""Matches a model's tensors with the manifest's: by name, or by position where no name is the same.

It is the same for every format.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import ModelInvalidError

# Text in members: as the arena has it, padded to the longest that may come, and as models put it out.


def _encode_texts(array: NDArray[Any], spec: TensorSpec) -> NDArray[Any]:
    """Texts that a model puts out, as rows of its output.

    Raises:
        ModelInvalidError: One is longer than the manifest allows, or these are no texts.
    """
    if array.dtype.kind not in "OSU":
        raise ModelInvalidError(
            f"output '{spec.name}': the model gives {array.dtype.name}, the manifest says {spec.datatype}; change its "
            "`datatype`, or name another output in the member's `outputs`"
        )
    texts = [text if isinstance(text, bytes) else str(text).encode() for text in array.ravel().tolist()]
    if (longest := max(map(len, texts), default=0)) > spec.itemsize:
        raise ModelInvalidError(
            f"output '{spec.name}': a text of {longest} bytes, expected at most {spec.itemsize}; raise its `maxBytes`"
        )
    return np.array(texts, spec.numpy).reshape(array.shape)


# The interface of loaded models.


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


logger = logging.getLogger(__name__)


def match_tensors(
    what: str, found: Sequence[str | None], specs: Sequence[TensorSpec], chosen: Mapping[str, str]
) -> list[int]:
    """The place among the model's tensors of each of the manifest's.

    Outputs that the manifest does not name are left out; every input has to be given.

    Args:
        what: `inputs` or `outputs`, as the fields are called.
        found: The model's names, None where it has none.
        specs: The manifest's tensors.
        chosen: What the member says itself: the model's name, or place, by the manifest's name.

    Raises:
        ModelInvalidError: what fits together is open; the message lists the candidates, and the field that decides.
    """
    places = {name: _resolve_override(what, found, name, wanted) for name, wanted in chosen.items()}
    if unknown := places.keys() - {spec.name for spec in specs}:
        raise ModelInvalidError(
            f"`{what}` names {_format_names(sorted(unknown))}; the manifest has {_format_spec_names(specs)}"
        )
    by_name = {name: place for place, name in enumerate(found) if name is not None}
    for spec in specs:
        if spec.name in by_name and by_name[spec.name] not in places.values():
            places.setdefault(spec.name, by_name[spec.name])
    open_specs = [spec for spec in specs if spec.name not in places]
    left = [place for place in range(len(found)) if place not in places.values()]
    if open_specs:
        places |= zip(
            (spec.name for spec in open_specs), _match_remaining(what, found, specs, open_specs, left), strict=True
        )
    elif what == "inputs" and left:
        raise _mismatch_error(what, found, specs)
    return [places[spec.name] for spec in specs]


def _resolve_override(what: str, found: Sequence[str | None], name: str, wanted: str) -> int:
    if wanted in found:
        return found.index(wanted)
    if wanted.isdecimal() and int(wanted) < len(found):
        return int(wanted)
    raise ModelInvalidError(f"`{what}.{name}`: the model has no '{wanted}'; it has {_format_model_names(found)}")


def _match_remaining(
    what: str,
    found: Sequence[str | None],
    specs: Sequence[TensorSpec],
    open_specs: Sequence[TensorSpec],
    left: Sequence[int],
) -> Sequence[int]:
    """Places for what no name has decided."""
    if len(open_specs) == len(left) == 1:
        if len(specs) > 1 and found[left[0]]:
            _warn_matched_by_elimination(what, open_specs[0].name, str(found[left[0]]))
        return left
    by_position = len(open_specs) == len(specs)  # no name of the one side is one of the other
    if by_position and len(left) == len(specs):
        return left
    if by_position and what == "outputs" and len(left) > len(specs) and not any(found):
        return left[: len(specs)]  # a tuple: what it is for comes first
    raise _mismatch_error(what, found, specs)


@cache
def _warn_matched_by_elimination(what: str, ours: str, theirs: str) -> None:
    """Warn, once a process, of two tensors that have nothing in common but that no other is left."""
    logger.warning(
        "'%s' of the model stands for the manifest's '%s', since all others match by name; if that is something else, "
        "say which is which in the member's `%s`",
        *(theirs, ours, what),
    )


def _mismatch_error(what: str, found: Sequence[str | None], specs: Sequence[TensorSpec]) -> ModelInvalidError:
    counts = f"the model has {len(found)} {what}, the manifest has {len(specs)} ({_format_spec_names(specs)})"
    if not found:
        return ModelInvalidError(counts)
    example = f"{what}: {{{specs[-1].name}: {found[-1] or len(found) - 1}}}"
    return ModelInvalidError(
        f"{counts}; the model's are {_format_model_names(found)}: say which is which in the member's `{what}`, e.g. {example}"
    )


def _format_model_names(found: Sequence[str | None]) -> str:
    return _format_names([name or f"unnamed {place}" for place, name in enumerate(found)])


def _format_spec_names(specs: Sequence[TensorSpec]) -> str:
    return _format_names([spec.name for spec in specs])


def _format_names(names: Sequence[str]) -> str:
    shown = ", ".join(names[:12])
    return f"{shown} and {len(names) - 12} more" if len(names) > 12 else shown
