"""Rewrites the dates of a CSV file in ISO 8601, because a spreadsheet saves them as its locale spells them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError

_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d(?!.*[ap]m)", re.IGNORECASE)
_DAY_FIRST = ("%d/%m/%Y", "%d-%m-%Y")
_MONTH_FIRST = ("%m/%d/%Y", "%m-%d-%Y")
_WITH_MONTH_NAME = ("%d %b %Y", "%d %B %Y", "%d-%b-%Y", "%b %d, %Y", "%B %d, %Y")
_UNAMBIGUOUS = ("%d.%m.%Y", "%Y/%m/%d", "%Y.%m.%d", "%Y-%m-%d", *_WITH_MONTH_NAME)
_TIMES = ("%H:%M", "%H:%M:%S", "%H:%M:%S.%f", "%I:%M %p", "%I:%M:%S %p")
_DATE_AND_TIME = re.compile(r"(.{6,20}?)(?:,?[ T](\d\d?:.{2,15}))?")


class DateSpeller:
    """Converts the date columns of one file. A year needs four digits, because its century would be a guess."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._orders: dict[str, set[Sequence[str]]] = {}
        """By column, the orders of day and month that some cell requires."""

    def spell(self, name: str, cells: list[str | None], lines: NDArray[np.int64]) -> list[str | None]:
        """Return the cells in ISO 8601. Those that are no date stay as they are, and fail only their own rows.

        Raises:
            DataError: No cell shows whether the day or the month comes first, or the cells disagree.
        """
        orders = self._orders.setdefault(name, set())
        spellings: dict[str | None, str] = {}
        ambiguous: dict[str, dict[Sequence[str], str]] = {}
        for cell in dict.fromkeys(cells):
            if cell is None or _ISO_DATE.match(cell):
                continue
            readings = _list_readings(cell)
            if len(readings) == 1:
                orders.update(readings.keys() & {_DAY_FIRST, _MONTH_FIRST})
            if len(set(readings.values())) > 1:
                ambiguous[cell] = readings
            elif readings:
                spellings[cell] = next(iter(readings.values()))

        for cell, readings in ambiguous.items():
            if len(orders) != 1:
                raise DataError(
                    f"{self._source}: '{cell}' in line {lines[cells.index(cell)]} may begin with the day or the "
                    f"month; write the dates of column '{name}' as 2024-01-31"
                )
            spellings[cell] = readings[next(iter(orders))]
        return [spellings.get(cell, cell) for cell in cells]


def _list_readings(cell: str) -> dict[Sequence[str], str]:
    """Return the date or timestamp in ISO 8601, for each group of formats that matches the cell."""
    match = _DATE_AND_TIME.fullmatch(cell.strip())
    if match is None:
        return {}
    suffix = ""
    if match[2]:
        time = _parse(match[2], _TIMES)
        if time is None:
            return {}
        suffix = f"T{time.time().isoformat()}"
    readings: dict[Sequence[str], str] = {}
    for formats in (_DAY_FIRST, _MONTH_FIRST, _UNAMBIGUOUS):
        if day := _parse(match[1], formats):
            readings[formats] = day.date().isoformat() + suffix
    return readings


@lru_cache(maxsize=2**14)  # `strptime` is slow, and the days and times of timestamps repeat
def _parse(text: str, formats: Sequence[str]) -> datetime | None:
    for date_format in formats:
        try:
            return datetime.strptime(text, date_format)
        except ValueError:
            continue
    return None
