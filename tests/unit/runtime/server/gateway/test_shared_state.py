"""Counters, client limits, regions, waiting requests and recent errors are shared between gateways."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from time import monotonic_ns, perf_counter_ns
from typing import NamedTuple

import pytest

from ensemble_runtime.config import ApiKeys
from ensemble_runtime.server.gateway.auth import ApiClient, ApiKeyStore
from ensemble_runtime.server.gateway.errors import FailureReason, RequestError
from ensemble_runtime.server.gateway.protocol.shared_memory import RegionSlice, SharedMemoryRegistry
from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters
from ensemble_runtime.server.gateway.telemetry.waiting import WaitingRequests
from ensemble_runtime.server.shm.gateway_tables import GatewayTables, RecentErrors, SharedCounters
from support.stepped_pipeline import arena_of, make_config

GATEWAYS = 0, 1
KEY = f"ensembles-tables-{os.getpid()}"


@pytest.fixture
def tables() -> Iterator[GatewayTables]:
    serving = {"gateways": 2, "sharedMemory": True, "apiKeys": {"file": "keys"}, "queueRows": 8}
    with arena_of(make_config(serving=serving)) as (arena, _):
        yield arena.gateway_tables


@pytest.fixture
def regions(tables: GatewayTables) -> Iterator[list[SharedMemoryRegistry]]:
    """One registry per gateway, and an 8-byte shared memory object."""
    file = Path("/dev/shm") / KEY
    file.write_bytes(b"12345678")
    found = [SharedMemoryRegistry(True, tables.regions) for _ in GATEWAYS]
    yield found
    found[0].unregister()
    found[1].status()
    file.unlink()


def test_counters_sum_over_gateways(tables: GatewayTables) -> None:
    counters = [RequestCounters("abc", SharedCounters(tables.requests, gateway)) for gateway in GATEWAYS]
    for rows, one in zip((2, 3), counters, strict=True):
        one.record_success(rows, 0, 0, 0)
        one.record_failure(FailureReason.REJECTED, 0)
        one.record_missing("b")
    for one in counters:
        assert (one.succeeded, one.rows, one.failed[FailureReason.REJECTED]) == (2, 5, 2)
        assert one.missing == {"a": 0, "b": 2, "c": 0}
        assert one.last_inference_ms() == counters[0].last_inference_ms() > 0


class Request(NamedTuple):
    waiting_since: int | None


def test_waiting_requests_span_gateways(tables: GatewayTables) -> None:
    first, second = (WaitingRequests(tables, gateway) for gateway in GATEWAYS)
    first.open |= {Request(perf_counter_ns()), Request(None)}
    second.open.add(Request(perf_counter_ns() - 100 * 10**9))
    second.measure()
    tables.heartbeats[1][0] = monotonic_ns() - 100 * 10**9
    assert first.measure() == (2, pytest.approx(100, abs=20))
    assert first.measure_blocked_seconds() >= 100

    tables.forget(1)
    assert first.measure() == (1, pytest.approx(0, abs=20))
    assert first.measure_blocked_seconds() == 0


def test_client_limit_spans_gateways(tables: GatewayTables, tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("ann=secret-of-ann\nbob=secret-of-bob\n")
    keys = ApiKeys(file=str(tmp_path / "keys"), max_requests=2)
    first, second = (ApiKeyStore(keys, tables.clients, gateway).by_name for gateway in GATEWAYS)

    def is_over_limit(*clients: ApiClient) -> list[bool]:
        return [client.is_over_limit for client in clients]

    for gateway in (first, second, second):
        gateway["ann"].begin()
    assert is_over_limit(first["ann"], second["ann"], first["bob"]) == [True, True, False]
    first["ann"].end()
    assert is_over_limit(first["ann"], second["ann"]) == [False, False]
    assert (first["ann"].requests, first["ann"].in_flight) == (3, 2)
    tables.forget(1)
    assert (first["ann"].requests, first["ann"].in_flight) == (3, 0), "a dead gateway has no requests in flight"


def test_region_is_visible_to_all_gateways(regions: list[SharedMemoryRegistry]) -> None:
    first, second = regions
    first.register("ours", KEY, 2, 6)
    read = bytearray(3)
    second.read(RegionSlice("ours", 1, 3), memoryview(read))
    assert read == b"456"
    with pytest.raises(RequestError, match="already registered"):
        second.register("ours", KEY, 0, 1)
    second.write(RegionSlice("ours", 0, 2), memoryview(b"xy"))
    first.read(RegionSlice("ours", 0, 3), memoryview(read))
    assert read == b"xy5"
    second.unregister("ours")
    with pytest.raises(RequestError, match="no region 'ours' is registered"):
        first.read(RegionSlice("ours", 0, 3), memoryview(read))


def test_replaced_object_is_not_used_as_region(regions: list[SharedMemoryRegistry]) -> None:
    first, second = regions
    first.register("ours", KEY, 0, 8)
    file = Path("/dev/shm") / KEY
    file.rename(file.with_suffix(".old"))
    file.write_bytes(bytes(8))
    file.with_suffix(".old").unlink()
    with pytest.raises(RequestError, match="was replaced"):
        second.read(RegionSlice("ours", 0, 1), memoryview(bytearray(1)))


def test_oversized_registration_changes_nothing(regions: list[SharedMemoryRegistry]) -> None:
    first, second = regions
    first.register("ours", KEY, 0, 8)
    with pytest.raises(RequestError, match="region names"):
        second.register("x" * 2**20, KEY, 0, 8)
    assert [one["name"] for one in (*first.status(), *second.status())] == ["ours", "ours"]


def test_recent_errors_stay_ordered_across_restart(tables: GatewayTables) -> None:
    first, second = (RecentErrors(tables, gateway) for gateway in GATEWAYS)
    for number in range(14):
        (first if number % 3 else second).record(500, str(number), "gRPC", "")
    successor = RecentErrors(tables, 0)
    successor.record(503, "14", "gRPC", "")
    assert [record.message for record in second.latest()] == [str(number) for number in range(5, 15)]
