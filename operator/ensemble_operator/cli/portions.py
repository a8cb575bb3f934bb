"""Which rows go into one request: rows of one shape, and no more than the server answers in good time. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.served_ensemble import ServedModel

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]
    Rows = slice | NDArray[Any]
    """Places of rows, as an array is asked for them."""

_TARGET_SECONDS = 3.0
"""What all requests at a time should take by the plan's rate: a tenth of the usual limit, since machines do more."""
_MAX_REQUEST_BYTES = 2**24


def split_rows(server: ServedModel, arrays: Arrays, rows: int, most: int, at_a_time: int) -> list[Rows]:
    """The rows of each request.

    Args:
        server: Who predicts; its own limit and what its plan promised count.
        arrays: Rows of every input; where images have sizes of their own, an array of arrays.
        rows: How many there are.
        most: Rows of a request that its user allows.
        at_a_time: How many requests are on their way together.
    """
    import numpy as np

    promised = server.predicted_rows_per_second
    in_time = most if promised is None else int(promised * _TARGET_SECONDS / at_a_time)
    groups = _group_by_shape(arrays, rows)
    found: list[Rows] = []
    for places in groups:
        first = sum(_row_bytes(array[places[0]]) for array in arrays.values())
        size = max(1, min(most, server.max_rows, in_time, _MAX_REQUEST_BYTES // max(first, 1)))
        starts = range(0, len(places), size)
        if len(groups) == 1:
            found += [slice(start, min(start + size, rows)) for start in starts]
        else:
            found += [np.array(places[start : start + size]) for start in starts]
    return found


def _group_by_shape(arrays: Arrays, rows: int) -> list[range | list[int]]:
    """Places of rows that can share a request."""
    ragged = [array for array in arrays.values() if is_ragged(array)]
    if not ragged:
        return [range(rows)]
    groups: dict[tuple[tuple[int, ...], ...], list[int]] = {}
    for place in range(rows):
        groups.setdefault(tuple(array[place].shape for array in ragged), []).append(place)
    return list(groups.values())


def is_ragged(array: NDArray[Any]) -> bool:
    """Whether its rows are arrays with shapes of their own; text is an array of objects, too."""
    return array.dtype == object and array.ndim == 1 and len(array) > 0 and hasattr(array[0], "shape")


def _row_bytes(row: Any) -> int:
    return int(getattr(row, "nbytes", 0))
