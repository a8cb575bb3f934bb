"""Isolates the rows on which a function of a whole batch fails."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from numpy.typing import NDArray

ResultT = TypeVar("ResultT")


def bisect_failures(
    function: Callable[[NDArray[Any]], ResultT], rows: NDArray[Any], caught: type[Exception]
) -> tuple[list[ResultT], dict[int, Exception]]:
    """Halve row indices for as long as a function raises. Return its results in order, and each bad row's error."""
    if not len(rows):
        return [], {}
    try:
        return [function(rows)], {}
    except caught as error:
        if len(rows) == 1:
            return [], {int(rows[0]): error.with_traceback(None)}
    middle = len(rows) // 2
    first_results, first_errors = bisect_failures(function, rows[:middle], caught)
    last_results, last_errors = bisect_failures(function, rows[middle:], caught)
    return first_results + last_results, first_errors | last_errors
