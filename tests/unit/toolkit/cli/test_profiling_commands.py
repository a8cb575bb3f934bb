from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileRequest, build_table
from ensemble_runtime.config import DeviceKind, Partition, PartitionObjective
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.clients.host.client import RuntimeCommandError
from ensemblectl.running.local import planning, profiling
from ensemblectl.running.local.profile_store import ProfileStore

DIGEST = "a" * 64


def core_set(index: int) -> Device:
    return Device(f"cpu{index}", "local", DeviceKind.CPU, "cpu-1", 2**30, (index,))


def result(size: int, seconds: float) -> dict[str, Any]:
    return {"digest": DIGEST, "batchSize": size, "seconds": seconds, "memoryBytes": 1, "baselineBytes": 0}


def test_cpu_profiling_passes_peers_and_keeps_last_sample(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[dict[str, Any]] = []

    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        requests.append(request.model_dump(mode="json", by_alias=True))
        yield {"member": "big", "deviceType": "cpu-1", "batchSize": 1, "done": 0, "total": 2}
        yield from (result(1, 0.4), result(2, 0.5), result(1, 0.1), result(2, 0.2))

    monkeypatch.setattr(profiling, "run_runtime_command", records)
    spec = load_manifest(manifest.read_text(), folder="/").ensemble.spec
    gpu = Device("gpu0", "local", DeviceKind.GPU, "A100", 2**30, uuid="GPU-1")
    store = ProfileStore(tmp_path, "here")
    want = ProfileRequest(DIGEST, "cpu-1", "FP32", (1, 2))
    digests = {"big": DIGEST, "small": "b" * 64}
    found = profiling.Profiler(spec, digests, [gpu, core_set(0), core_set(1)], store).measure_all([want])
    assert [[device["name"] for device in document["peers"]] for document in requests] == [["cpu0", "cpu1"]]
    for known in (found, store.load([want.key])):
        profile = known.get(DIGEST, "cpu-1", "FP32")
        assert profile and [point.seconds for point in profile.points] == [0.1, 0.2]


def test_partition_profile_uses_the_partitioned_member_of_a_shared_file(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[dict[str, Any]] = []

    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        requests.append(request.model_dump(mode="json", by_alias=True))
        yield result(1, 0.4) | {"secondBytes": 2}

    monkeypatch.setattr(profiling, "run_runtime_command", records)
    spec = load_manifest(manifest.read_text(), folder="/").ensemble.spec
    split = Partition(objective=PartitionObjective.MEMORY, latency_ms=50)
    big, small = spec.members
    spec = spec.model_copy(update={"members": (big, small.model_copy(update={"partition": split}))})
    want = ProfileRequest(DIGEST, "cpu-1:cpu-1", "FP32", (1,), split)
    digests = {"big": DIGEST, "small": DIGEST}
    found = profiling.Profiler(spec, digests, [core_set(0), core_set(1)], ProfileStore(tmp_path, "here")).measure_all(
        [want]
    )
    (document,) = requests
    assert document["member"]["partition"] == {"objective": "Memory", "latencyMs": 50}
    assert found.get(*want.key) and not found.get(*want.key[:3])


def test_partition_failure_is_tolerated_but_invalid_model_raises(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        yield from ()
        raise RuntimeCommandError(f"{command.name}: cannot be partitioned", ModelInvalidError.exit_code)

    monkeypatch.setattr(profiling, "run_runtime_command", records)
    spec = load_manifest(manifest.read_text(), folder="/").ensemble.spec
    split = Partition(objective=PartitionObjective.LATENCY)
    members = tuple(member.model_copy(update={"partition": split}) for member in spec.members)
    spec = spec.model_copy(update={"members": members})
    digests = {"big": DIGEST, "small": "b" * 64}
    cores, store = [core_set(0), core_set(1)], ProfileStore(tmp_path, "here")
    pair = ProfileRequest(DIGEST, "cpu-1:cpu-1", "FP32", (1,), split)
    assert not profiling.Profiler(spec, digests, cores, store).measure_all([pair]).profiles
    assert "cannot be partitioned" in capsys.readouterr().err
    with pytest.raises(RuntimeCommandError):
        profiling.Profiler(spec, digests, cores, store).measure_all([ProfileRequest(DIGEST, "cpu-1", "FP32", (1,))])


def test_interference_is_measured_at_median_batch_sizes(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[dict[str, Any]] = []

    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        requests.append(request.model_dump(mode="json", by_alias=True))
        yield {"digest": DIGEST, "other": "b" * 64, "factor": 0.9}

    monkeypatch.setattr(planning, "run_runtime_command", records)
    spec = load_manifest(manifest.read_text(), folder="/").ensemble.spec
    digests = {"big": DIGEST, "small": "b" * 64}
    points = [Point(size, 0.01 * size**0.5, 1) for size in (1, 8, 16)]
    profiles = build_table(Profile(digest, "cpu-1", "FP32", tuple(points)) for digest in digests.values())
    plan = make_plan(build_problem(spec, digests, [core_set(0)], profiles))
    assert plan.matrix == ((16, 16),)
    found = planning.measure_interference(spec, digests, profiles, plan, ProfileStore(tmp_path, "here"))
    assert [document["batchSizes"] for document in requests] == [{"big": 8, "small": 8}]
    assert found.interference == {("cpu-1", DIGEST, "b" * 64): 0.9}


def test_refresh_drops_the_batch_sizes_of_the_earlier_profile(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profiling, "run_runtime_command", lambda *_, **__: [result(1, 0.6) | {"engine": "fast"}])
    spec, store = load_manifest(manifest.read_text(), folder="/").ensemble.spec, ProfileStore(tmp_path, "here")
    store.save(Profile(DIGEST, "cpu-1", "FP32", (Point(1, 0.1, 1), Point(2, 0.1, 1))))
    want = ProfileRequest(DIGEST, "cpu-1", "FP32", (1, 2))
    profiling.Profiler(spec, {"big": DIGEST}, [core_set(0)], store).measure_all([want], discard=True)
    assert store.load([want.key]).get(*want.key) == Profile(DIGEST, "cpu-1", "FP32", (Point(1, 0.6, 1),), engine="fast")


def test_quick_profiles_use_all_cpu_devices_at_once(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    both, used = threading.Barrier(2, timeout=30), []

    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        both.wait()
        used.append((request.devices[0].name, request.quick, list(request.peers)))
        yield result(1, 0.1)

    monkeypatch.setattr(profiling, "run_runtime_command", records)
    spec, digests = load_manifest(manifest.read_text(), folder="/").ensemble.spec, {"big": DIGEST, "small": "b" * 64}
    profiler = profiling.Profiler(spec, digests, [core_set(0), core_set(1)], ProfileStore(tmp_path, "here"))
    found = profiler.measure_all([ProfileRequest(x, "cpu-1", "FP32", (1,)) for x in digests.values()], quick=True)
    assert len(found.profiles) == 2
    assert sorted(used) == [("cpu0", True, []), ("cpu1", True, [])]


@pytest.mark.parametrize(
    ("fails", "processes"), [(False, [["big", "small"]]), (True, [["big", "small"], ["small"]])], ids=["whole", "fails"]
)
def test_quick_profiles_share_a_process_until_it_fails(
    manifest: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool, processes: list[list[str]]
) -> None:
    seconds = {"big": 0.2, "small": 0.1}
    started = []

    def records(command: Any, request: Any) -> Iterator[dict[str, Any]]:
        started.append([member.name for member in request.members])
        for position, name in enumerate(started[-1]):
            if fails and position == 1:
                yield result(1, 9.0)
                raise RuntimeCommandError("killed", 1)
            yield result(1, seconds[name])
            yield {"member": name, "batchSize": 0}

    monkeypatch.setattr(profiling, "run_runtime_command", records)
    spec = load_manifest(manifest.read_text(), folder="/").ensemble.spec
    digests = {"big": DIGEST, "small": "b" * 64}
    wanted = {name: ProfileRequest(digest, "cpu-1", "FP32", (1,)) for name, digest in digests.items()}
    profiler = profiling.Profiler(spec, digests, [core_set(0)], ProfileStore(tmp_path, "here"))
    table = profiler.measure_all(list(wanted.values()), quick=True)
    assert started == processes
    assert {name: table.get(*want.key).points[0].seconds for name, want in wanted.items()} == seconds
