"""How a profile settles what it has seen; the measuring itself is tested with real processes, in tests/integration."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import OutOfMemoryError
from ensemble_runtime.profiling import profiler as module
from ensemble_runtime.profiling.processes import BackgroundLoad, ProfilingProcess
from ensemble_runtime.profiling.profiler import EXTRA_SAMPLES, SAMPLES, _disjoint_peers, _resample, _take_first_samples


class Seen(ProfilingProcess):
    """Sees what it is told to, look by look, whatever the size; then its memory runs out."""

    def __init__(self, *looks: float) -> None:
        self._looks: Iterator[float] = iter(looks)

    def sample(self, size: int) -> dict[str, Any]:
        found = next(self._looks, None)
        if found is None:
            raise OutOfMemoryError("no more")
        return {"seconds": found, "memoryBytes": 1, "baselineBytes": 0}


def settled(first: float, *looks: float) -> list[float]:
    no_peers = BackgroundLoad(None, ())  # without devices it starts nothing
    found = [{"batchSize": 4, "seconds": first, "memoryBytes": 1}]
    return [record["seconds"] for record in _resample(Seen(*looks), no_peers, found)]


def test_nobody_waits_for_larger_batches_than_a_long_one() -> None:
    class Loaded(Seen):
        def loaded(self) -> int:
            return 1

    first = list(_take_first_samples(Loaded(0.3, 0.4, 0.7), BackgroundLoad(None, ()), (1, 2, 4, 8, 16)))
    assert [record["batchSize"] for record in first] == [1, 2, 4]


def test_one_look_that_was_spoiled_does_not_count() -> None:
    assert settled(2.4, 1.0, 1.01, 1.0, 1.02) == [1.01]


def test_where_looks_differ_there_are_more() -> None:
    spoiled = [2.0, 2.1]
    calm = [1.0, 1.01, 1.02]
    assert len(spoiled) < SAMPLES and len(spoiled + calm) == SAMPLES + EXTRA_SAMPLES
    assert settled(*spoiled, *calm) == [1.02]


def test_where_they_agree_there_are_no_more() -> None:
    assert settled(1.0, 1.04, 1.02) == [1.02]


def test_copies_that_are_measured_apart_are_settled_as_well() -> None:
    class Apart(Seen):
        def sample(self, size: int) -> dict[str, Any]:
            return {**super().look(size), "uploadSeconds": next(self.uploads), "contextBytes": 5}

        uploads = iter([3.0, 0.2])

    first = {"batchSize": 4, "seconds": 1.0, "uploadSeconds": 0.1, "memoryBytes": 9, "contextBytes": 5}
    (record,) = _resample(Apart(1.01, 1.02), BackgroundLoad(None, ()), [first])
    assert record == {**first, "seconds": 1.01, "uploadSeconds": 0.2}


def test_where_memory_runs_out_the_first_look_has_to_do() -> None:
    assert settled(1.0, 1.0) == []


def cores(*numbers: int, kind: DeviceKind = DeviceKind.CPU) -> Device:
    uuid = "GPU-1" if kind is DeviceKind.GPU else None
    return Device(
        name=f"d{len(numbers)}-{sum(numbers)}", kind=kind, type="cpu-2", memory_bytes=1, cores=numbers, uuid=uuid
    )


@pytest.mark.parametrize(
    ("device", "beside"),
    [
        (cores(0, 1), [cores(2, 3), cores(4, 5)]),
        (cores(2, 3), [cores(0, 1), cores(4, 5)]),
        (cores(1, 2), [cores(4, 5)]),
        (cores(), []),
        (cores(kind=DeviceKind.GPU), []),
    ],
)
def test_beside_a_core_set_are_those_that_share_no_core_with_it(device: Device, beside: list[Device]) -> None:
    peers = (cores(0, 1), cores(2, 3), cores(4, 5), cores(), cores(kind=DeviceKind.GPU))
    assert list(_disjoint_peers(device, peers)) == beside


def test_a_subject_that_is_too_large_for_all_has_no_peers() -> None:
    peers = BackgroundLoad(None, [cores(0)])  # nothing is started
    peers.busy(1, 2**60)
    assert not peers._running


def test_what_cannot_be_measured_as_folds_is_told_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that who keeps it knows that it was tried; what is known of folds already is not asked again."""

    class Copies(Seen):
        def __init__(self, *_: object, copies: int) -> None:
            super().__init__(2.0)

        def sample(self, size: int) -> dict[str, Any]:
            return {**super().look(size), "apartSeconds": 8.0}

        def loaded(self) -> int:
            return 1

        def end(self) -> None:
            pass

    monkeypatch.setattr(module, "ProfilingProcess", Copies)
    further = {1: 0.0, 2: 5e-4, 8: 0.0}
    known = {size: {"batchSize": size, "seconds": 1e-3, "furtherSeconds": further[size]} for size in further}
    told = list(module.measure_fusion_cost(None, cores(0), known))  # nothing is loaded
    assert {record["batchSize"]: record["furtherSeconds"] for record in told} == {1: pytest.approx(1e-5), 8: 0}
