"""How the profiler combines samples. tests/integration covers the measurement itself, with real processes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

from ensemble_runtime.commands.profiling import profiler as module
from ensemble_runtime.commands.profiling.extent import ProfileExtent
from ensemble_runtime.commands.profiling.processes import BackgroundLoad, ProfiledMember, ProfilingProcess
from ensemble_runtime.commands.profiling.profiler import (
    EXTRA_SAMPLES,
    SAMPLES,
    _disjoint_peers,
    _resample,
    _take_first_samples,
)
from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.config.capacity.batch_sizes import find_largest_useful_size
from ensemble_runtime.errors import OutOfMemoryError

FULL, QUICK = ProfileExtent(), ProfileExtent(is_quick=True)


class ScriptedProcess(ProfilingProcess):
    """Returns scripted samples for any batch size, and then runs out of memory."""

    def __init__(self, *samples: float) -> None:
        self._samples: Iterator[float] = iter(samples)

    def sample(self, size: int) -> dict[str, Any]:
        found = next(self._samples, None)
        if found is None:
            raise OutOfMemoryError("no more")
        return {"seconds": found, "memoryBytes": 1, "baselineBytes": 0}


def resampled(first: float, *samples: float) -> list[float]:
    no_peers = BackgroundLoad(None, ())  # without devices, it starts no processes
    found = [{"batchSize": 4, "seconds": first, "memoryBytes": 1}]
    return [record["seconds"] for record in _resample(ScriptedProcess(*samples), no_peers, found)]


def test_sizes_after_a_long_batch_are_skipped() -> None:
    first = list(_take_first_samples(CostModel(0.1, 0.15), BackgroundLoad(None, ()), (1, 2, 4, 8, 16), {}, FULL))
    assert [record["batchSize"] for record in first] == [1, 2, 4]


@pytest.mark.parametrize(
    ("first_sample", "later_samples", "is_quick", "expected"),
    [
        pytest.param(0.04, 0.04, False, [1, 2, 4], id="flat"),
        pytest.param(0.04, 0.03, False, [1, 2, 4, 8, 16, 32], id="flat only in the first samples"),
        pytest.param(0.04, 0.04, True, [1, 2, 4], id="quick"),
    ],
)
def test_profile_ends_when_the_cost_per_row_is_flat(
    monkeypatch: pytest.MonkeyPatch, first_sample: float, later_samples: float, is_quick: bool, expected: list[int]
) -> None:
    """Rows take 10 ms, except in batches of 4. The operator must find the result complete."""
    sampled: list[int] = []

    class Linear(ScriptedProcess):
        def loaded(self) -> int:
            return 1

        def sample(self, size: int) -> dict[str, Any]:
            four = later_samples if size in sampled else first_sample
            sampled.append(size)
            return {"seconds": four if size == 4 else 0.01 * size, "memoryBytes": 1}

    monkeypatch.setattr(module, "profiling_processes", lambda *_: nullcontext((Linear(), BackgroundLoad(None, ()))))
    subject, sizes = ProfiledMember(None, None, (), (), 128, is_quick), (1, 2, 4, 8, 16, 32, 64, 128)
    seconds = {x["batchSize"]: x["seconds"] for x in module._measure_sizes(subject, cores(0), (), sizes, {})}
    assert list(seconds) == expected
    assert find_largest_useful_size(seconds) == expected[-1]
    assert (sampled == [*expected, expected[-1]]) is is_quick  # only its last sample is confirmed


class CostModel(ScriptedProcess):
    """A member with a fixed cost for each call. `delays` are added to its first samples."""

    def __init__(self, call_seconds: float, row_seconds: float, delays: tuple[float, ...] = ()) -> None:
        self._call_seconds = call_seconds
        self._row_seconds = row_seconds
        self._delays = iter(delays)

    def loaded(self) -> int:
        return 1

    def sample(self, size: int) -> dict[str, Any]:
        seconds = self._call_seconds + size * self._row_seconds + next(self._delays, 0)
        return {"seconds": seconds, "memoryBytes": 1}


@pytest.mark.parametrize(
    ("member", "extent", "largest"),
    [
        pytest.param((0.043, 2e-5), QUICK, 128, id="a stack"),
        pytest.param((0.1, 0), QUICK, 128, id="only a fixed cost"),
        pytest.param((0.7, 1e-4), QUICK, 128, id="a long call"),
        pytest.param((0.7, 1e-4), FULL, 128, id="a long call in a full profile"),
        pytest.param((0.7, 0.1), FULL, 8, id="a long call with slow rows"),
        pytest.param((0.005, 0.001), QUICK, 64, id="a spread fixed cost"),
        pytest.param((0, 0.1), QUICK, 2, id="a network"),
        pytest.param((0, 0.1), ProfileExtent(is_quick=True, has_large_rows=True), 1, id="large rows"),
        pytest.param((0, 18), FULL, 1, id="a very slow row"),
        pytest.param((0.001, 0, (0, 0.1)), QUICK, 128, id="a disturbed sample"),
    ],
)
def test_profile_continues_while_more_rows_cost_little(member: tuple, extent: ProfileExtent, largest: int) -> None:
    sizes = (1, 2, 4, 8, 16, 32, 64, 128)

    records = list(_take_first_samples(CostModel(*member), BackgroundLoad(None, ()), sizes, {}, extent))

    assert records[-1]["batchSize"] == largest


@pytest.mark.parametrize(("is_forest", "fused_sizes"), [(True, [1, 16]), (False, [])])
def test_slow_forest_is_fused_before_it_is_tuned(is_forest: bool, fused_sizes: list[int]) -> None:
    known = {size: {"batchSize": size, "seconds": 0.06, "isForest": is_forest} for size in (1, 16)}

    fused = module.measure_fusion_cost(None, cores(0), known, is_quick=True)

    assert [record["batchSize"] for record in fused if record["furtherSeconds"] < record["seconds"]] == fused_sizes


def test_quick_profile_is_cheapest_per_row_at_its_largest_size() -> None:
    found = [{"batchSize": size, "seconds": seconds} for size, seconds in ((1, 3.0), (2, 1.0), (4, 4.0))]
    assert [x["seconds"] for x in module._favor_large_batches(found)] == pytest.approx([4.0, 2.04, 3.0])


def test_one_outlier_is_ignored() -> None:
    assert resampled(2.4, 1.0, 1.01, 1.0, 1.02) == [1.01]


def test_varying_samples_trigger_extra_samples() -> None:
    outliers = [2.0, 2.1]
    calm = [1.0, 1.01, 1.02]
    assert len(outliers) < SAMPLES and len(outliers + calm) == SAMPLES + EXTRA_SAMPLES
    assert resampled(*outliers, *calm) == [1.02]


def test_consistent_samples_need_no_extra_samples() -> None:
    assert resampled(1.0, 1.04, 1.02) == [1.02]


def test_copy_times_also_use_the_median() -> None:
    class Apart(ScriptedProcess):
        def sample(self, size: int) -> dict[str, Any]:
            return {**super().sample(size), "uploadSeconds": next(self.uploads), "contextBytes": 5}

        uploads = iter([3.0, 0.2])

    first = {"batchSize": 4, "seconds": 1.0, "uploadSeconds": 0.1, "memoryBytes": 9, "contextBytes": 5}
    (record,) = _resample(Apart(1.01, 1.02), BackgroundLoad(None, ()), [first])
    assert record == {**first, "seconds": 1.01, "uploadSeconds": 0.2}


def test_out_of_memory_keeps_the_first_sample() -> None:
    assert resampled(1.0, 1.0) == []


def cores(*numbers: int, kind: DeviceKind = DeviceKind.CPU) -> Device:
    uuid = "GPU-1" if kind is DeviceKind.GPU else None
    return Device(
        name=f"d{len(numbers)}-{sum(numbers)}", kind=kind, type="cpu-2", memory_bytes=1, cores=numbers, uuid=uuid
    )


@pytest.mark.parametrize(
    ("device", "expected"),
    [
        (cores(0, 1), [cores(2, 3), cores(4, 5)]),
        (cores(2, 3), [cores(0, 1), cores(4, 5)]),
        (cores(1, 2), [cores(4, 5)]),
        (cores(), []),
        (cores(kind=DeviceKind.GPU), []),
    ],
)
def test_peers_share_no_core_with_the_device(device: Device, expected: list[Device]) -> None:
    peers = (cores(0, 1), cores(2, 3), cores(4, 5), cores(), cores(kind=DeviceKind.GPU))
    assert list(_disjoint_peers(device, peers)) == expected


def test_background_load_is_skipped_without_enough_memory() -> None:
    peers = BackgroundLoad(None, [cores(0)])  # no process is started
    peers.run(1, 2**60)
    assert not peers._running


def test_failed_fusion_measurement_returns_records_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    """This lets the caller record the attempt. Sizes that already have a fusion cost are not measured again."""

    class Copies(ScriptedProcess):
        def __init__(self, *_: object, copies: int) -> None:
            super().__init__(2.0)

        def sample(self, size: int) -> dict[str, Any]:
            return {**super().sample(size), "apartSeconds": 8.0}

        def loaded(self) -> int:
            return 1

        def end(self) -> None:
            pass

    monkeypatch.setattr(module, "ProfilingProcess", Copies)
    further = {1: 0.0, 2: 5e-4, 8: 0.0}
    known = {size: {"batchSize": size, "seconds": 1e-3, "furtherSeconds": further[size]} for size in further}
    records = list(module.measure_fusion_cost(None, cores(0), known))  # no model is loaded
    assert {record["batchSize"]: record["furtherSeconds"] for record in records} == {1: pytest.approx(1e-5), 8: 0}
