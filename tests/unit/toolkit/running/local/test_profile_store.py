"""Stored profiles persist, are separated by CPU model, and survive concurrent writers."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import get_key
from ensemble_runtime.config import Partition, PartitionObjective
from ensemblectl.running.local.profile_store import ProfileStore, get_default_root, read_cpu_model

A = "a" * 64
CPU = Profile(A, "cpu-1", "FP32", (Point(1, 0.25, 1000), Point(2, 0.5, 2000)))
GPU = Profile(A, "NVIDIA-A100-SXM4-40GB", "FP16", (Point(1, 0.125, 1000, 0, 0.5, 0.25, 400),))


def test_saved_profile_is_loaded_by_another_store(tmp_path: Path) -> None:
    ProfileStore(tmp_path, "EPYC").save(CPU)
    known = ProfileStore(tmp_path, "EPYC").load([get_key(CPU), get_key(GPU)])
    assert known.get(*get_key(CPU)) == CPU
    assert known.get(*get_key(GPU)) is None
    ProfileStore(tmp_path, "EPYC").save(GPU)
    assert ProfileStore(tmp_path, "Xeon").load([get_key(GPU)]).get(*get_key(GPU)) == GPU


def test_partition_objective_is_part_of_key(tmp_path: Path) -> None:
    quick = Partition(objective=PartitionObjective.LATENCY)
    small, smaller = (Partition(objective=PartitionObjective.MEMORY, latency_ms=ms) for ms in (50, 50.5))
    pair = Profile(A, "A100:cpu-1", "FP32", (Point(1, 0.25, 9000, 10),), quick)
    store = ProfileStore(tmp_path, "EPYC")
    for profile in (pair, replace(pair, partition=small, points=(Point(1, 0.5, 1000, 8010),))):
        store.save(profile)
    known = store.load((A, "A100:cpu-1", "FP32", split) for split in (quick, small, smaller, None))
    found = {split: known.get(A, "A100:cpu-1", "FP32", split) for split in (quick, small, smaller)}
    assert [profile and profile.points[0].memory_bytes for profile in found.values()] == [9000, 1000, None]


def test_points_are_added_and_replaced(tmp_path: Path) -> None:
    store = ProfileStore(tmp_path, "EPYC")
    store.save(CPU)
    store.save(Profile(A, "cpu-1", "FP32", (Point(2, 0.75, 3000), Point(4, 1.5, 4000))))
    profile = store.load([get_key(CPU)]).get(*get_key(CPU))
    assert profile is not None
    assert profile.points == (Point(1, 0.25, 1000), Point(2, 0.75, 3000), Point(4, 1.5, 4000))


def test_factors_are_kept_with_the_profile(tmp_path: Path) -> None:
    store = ProfileStore(tmp_path, "EPYC")
    store.save(CPU, {"b" * 64: 0.9, "c" * 64: 1.1})
    store.save(CPU, {"c" * 64: 1.2})
    store.save(CPU)
    factors = ProfileStore(tmp_path, "EPYC").load([get_key(CPU)]).interference
    assert factors == {("cpu-1", CPU.digest, "b" * 64): 0.9, ("cpu-1", CPU.digest, "c" * 64): 1.2}
    assert not ProfileStore(tmp_path, "Xeon").load([get_key(CPU)]).interference


def test_cpu_profiles_depend_on_host_and_gpu_profiles_do_not(tmp_path: Path) -> None:
    ProfileStore(tmp_path, "EPYC 7763").save(CPU)
    ProfileStore(tmp_path, "EPYC 7763").save(GPU)
    elsewhere = ProfileStore(tmp_path, "Xeon(R) w/ 8 cores").load([get_key(CPU), get_key(GPU)])
    assert elsewhere.get(*get_key(CPU)) is None
    assert elsewhere.get(*get_key(GPU)) == GPU


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"digest": "a"}', b"\xff"])
def test_corrupt_file_is_ignored_with_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture, content: bytes) -> None:
    store = ProfileStore(tmp_path, "EPYC")
    store.save(CPU)
    (path,) = tmp_path.rglob("*.json")
    path.write_bytes(content)
    with caplog.at_level(logging.WARNING):
        assert store.load([get_key(CPU)]).get(*get_key(CPU)) is None
    assert str(path) in caplog.text
    store.save(CPU)
    assert store.load([get_key(CPU)]).get(*get_key(CPU)) == CPU


def test_concurrent_writers_lose_nothing(tmp_path: Path) -> None:
    def save(size: int) -> None:
        ProfileStore(tmp_path, "EPYC").save(Profile(A, "cpu-1", "FP32", (Point(size, 1.0, size),)))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(save, range(1, 33)))
    profile = ProfileStore(tmp_path, "EPYC").load([get_key(CPU)]).get(*get_key(CPU))
    assert profile is not None
    assert [point.batch_size for point in profile.points] == list(range(1, 33))
    assert not list(tmp_path.rglob(".new-*"))


def test_device_types_with_special_characters_do_not_collide(tmp_path: Path) -> None:
    store = ProfileStore(tmp_path, "EPYC")
    for seconds, device_type in enumerate(["a/b", "a%2Fb", "../a"], start=1):
        store.save(Profile(A, device_type, "FP32", (Point(1, float(seconds), 1),)))
    found = store.load([(A, t, "FP32", None) for t in ("a/b", "a%2Fb", "../a")])
    assert [p.points[0].seconds for p in found.profiles.values()] == [1.0, 2.0, 3.0]
    assert {path.parent.name for path in tmp_path.rglob("*.json")} == {A}


@pytest.mark.parametrize(
    ("earlier", "now"),
    [
        ("Quadro-RTX-6000/8000", "Quadro-RTX-60008000"),
        ("NVIDIA-H100-80GB-HBM3-MIG-1g.10gb+me", "NVIDIA-H100-80GB-HBM3-MIG-1g.10gbme"),
    ],
)
def test_profiles_of_the_first_release_are_found_under_present_names(tmp_path: Path, earlier: str, now: str) -> None:
    store = ProfileStore(tmp_path, "EPYC")
    store.save(Profile(A, earlier, "FP32", (Point(1, 0.5, 1),)), {"b" * 64: 0.9})
    known = store.load([(A, now, "FP32", None)])
    assert known.get(A, now, "FP32") == Profile(A, now, "FP32", (Point(1, 0.5, 1),))
    assert known.interference == {(now, A, "b" * 64): 0.9}
    store.save(Profile(A, now, "FP32", (Point(2, 0.75, 1),)))
    both = store.load([(A, now, "FP32", None)]).get(A, now, "FP32")
    assert both is not None and [point.batch_size for point in both.points] == [1, 2]


def test_cpu_model_is_read_from_cpuinfo(tmp_path: Path) -> None:
    info = tmp_path / "cpuinfo"
    core = "processor : %d\ncpu family : 25\nmodel\t\t: 1\nmodel name\t: AMD EPYC 7763 64-Core Processor\nstepping: 2\n"
    info.write_text(core % 0 + core % 1)
    assert read_cpu_model(info) == "AMD EPYC 7763 64-Core Processor (25-1-2)"
    assert read_cpu_model(tmp_path / "none") != ""


def test_cache_root_follows_xdg_cache_home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "/elsewhere")
    assert get_default_root() == Path("/elsewhere/ensembles/profiles")


def test_profiles_are_kept_per_row_size(tmp_path: Path) -> None:
    """32 tokens cost less than 512. A profile without a size is assigned to the first size requested."""
    key = get_key(CPU)

    def stored(row_bytes: int | None) -> ProfileStore:
        return ProfileStore(tmp_path, "EPYC", row_bytes)

    stored(None).save(CPU)
    assert stored(512).load([key]).get(*key) == CPU
    assert stored(32).load([key]).get(*key) is None
    short = replace(CPU, points=(Point(1, 0.001, 10),))
    stored(32).save(short)
    assert stored(32).load([key]).get(*key) == short
    assert stored(512).load([key]).get(*key) == stored(None).load([key]).get(*key) == CPU


def test_profile_is_read_from_read_only_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ProfileStore(tmp_path, "EPYC").save(CPU)

    def refused(*_: object) -> None:
        raise PermissionError("read-only file system")

    monkeypatch.setattr(Path, "hardlink_to", refused)
    assert ProfileStore(tmp_path, "EPYC", 512).load([get_key(CPU)]).get(*get_key(CPU)) == CPU
