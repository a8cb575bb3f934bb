"""Counts the requests to a web app by route, method and status, in anonymous memory that the gateways share.

Each gateway appends to its own series, and any of them reads all. A client can invent any path, so the routes and the
series are limited. Untouched pages use no memory.
"""

from __future__ import annotations

import mmap
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from ensemble_runtime.server.shm.rings import BumpAllocator, SharedText

OTHER = "(other)"
"""Stands for the routes and the methods that have no series of their own."""
MAX_ROUTES = 100
MAX_SERIES = 1000
_MAX_ROUTE_CHARACTERS = 120
_LABEL_BYTES = 256
_SERIES_BYTES = 2 * _LABEL_BYTES
_METHODS = frozenset(("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"))


class Series(NamedTuple):
    """The labels of some requests."""

    route: str
    method: str
    status: str


_OVERFLOW = Series(OTHER, OTHER, OTHER)


class _GatewayArea:
    """The series of one gateway."""

    def __init__(self, allocator: BumpAllocator) -> None:
        self.count = allocator.words(1)
        self.requests = allocator.words(MAX_SERIES)
        self.nanoseconds = allocator.words(MAX_SERIES)
        self._labels = allocator.bytes(MAX_SERIES * _LABEL_BYTES)

    def _view_label(self, index: int) -> SharedText:
        return SharedText(self._labels[index * _LABEL_BYTES : (index + 1) * _LABEL_BYTES])

    def append(self, series: Series) -> int:
        """Return the index of a new series. Other gateways see it only with its labels."""
        index = self.count[0]
        self._view_label(index).set(" ".join(reversed(series)))
        self.count[0] += 1
        return index

    def list_series(self) -> Iterator[tuple[Series, int]]:
        """Yield each series with its index."""
        for index in range(self.count[0]):
            status, method, route = self._view_label(index).get().split(" ", 2)
            yield Series(route, method, status), index


class RouteTable:
    """The areas of all gateways."""

    def __init__(self, gateways: int) -> None:
        allocator = BumpAllocator(mmap.mmap(-1, gateways * MAX_SERIES * _SERIES_BYTES))
        self.areas = [_GatewayArea(allocator) for _ in range(gateways)]


class RouteCounters:
    """One gateway's view of the table. It continues the series of an earlier process."""

    def __init__(self, table: RouteTable, gateway: int) -> None:
        self._areas = table.areas
        self._own = table.areas[gateway]
        self._indices = dict(self._own.list_series())
        self._routes = {series.route for series in self._indices}

    def admit_route(self, route: str, *, is_real: bool) -> str:
        """Return the label of a route. A new one gets its own only if the app is known to have it."""
        route = route[:_MAX_ROUTE_CHARACTERS]
        if is_real and len(self._routes) < MAX_ROUTES:
            self._routes.add(route)
        return route if route in self._routes else OTHER

    def record(self, route: str, method: str, status: int, nanoseconds: int) -> None:
        """Count a request that has ended. `route` is from `admit_route`."""
        series = Series(route, method if method in _METHODS else OTHER, str(status))
        if series not in self._indices and len(self._indices) >= MAX_SERIES - 1:
            series = _OVERFLOW
        if series not in self._indices:
            self._indices[series] = self._own.append(series)
        index = self._indices[series]
        self._own.requests[index] += 1
        self._own.nanoseconds[index] += nanoseconds

    def read_totals(self) -> tuple[dict[Series, int], dict[Series, float]]:
        """Return the requests of all gateways, and their seconds."""
        requests: dict[Series, int] = defaultdict(int)
        seconds: dict[Series, float] = defaultdict(float)
        for area in self._areas:
            for series, index in area.list_series():
                requests[series] += area.requests[index]
                seconds[series] += area.nanoseconds[index] / 1e9
        return requests, seconds
