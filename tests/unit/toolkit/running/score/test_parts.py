"""Committing output parts: every row exactly once, whatever is killed or repeated."""

from __future__ import annotations

import json
import random
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import fsspec
import pytest

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import StorageError
from ensemblectl.running.score import parts
from ensemblectl.running.score.dataset import Dataset, RowError, WorkUnit
from ensemblectl.running.score.parts import OutputMismatchError, PartStore, Totals, UnitShard

UNITS = tuple(WorkUnit((), "parquet", 3, 3 * i, index=i, weight=3) for i in range(6))
DATASET = Dataset(UNITS, 18, False, False, "inputs")
IDENTITY = {"manifest": "a", "models": ["b"]}


class Killed(BaseException):
    pass


@pytest.fixture(params=["disk", "object store"])
def out(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    yield str(tmp_path / "out") if request.param == "disk" else f"memory://{uuid.uuid4().hex}/out"
    fsspec.filesystem("memory").store.clear()


def score(store: PartStore, unit: WorkUnit, bad: set[int] = frozenset()) -> None:
    rows = set(range(unit.first_row, unit.first_row + 3))
    with store.begin(unit) as part:
        part.file.write("".join(f"{row}\n" for row in sorted(rows - bad)).encode())
        part.commit(len(rows - bad), [RowError("a", row, "bad") for row in sorted(rows & bad)])


def read(pattern: str) -> list[bytes]:
    filesystem, path = fsspec.url_to_fs(pattern)
    return [line for name in filesystem.glob(path) for line in filesystem.cat_file(name).splitlines()]


@pytest.mark.parametrize("seed", range(15))
def test_killed_and_overlapping_attempts_leave_every_row_once(
    out: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, publish = random.Random(seed), parts.publish
    stores = [PartStore.open(out, DATASET, IDENTITY, shard=UnitShard(i % 2, 2)) for i in range(6)]

    def publish_or_die(*arguments: object) -> None:
        if rng.random() < 0.3:
            raise Killed
        publish(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(parts, "publish", publish_or_die)
        for store in rng.choices(stores, k=20):
            with suppress(Killed):  # attempts disagree about which rows are bad
                for unit in store.pending[:1]:
                    score(store, unit, set(rng.sample(range(18), 8)))
    last = PartStore.open(out, DATASET, IDENTITY)
    for unit in last.pending:
        score(last, unit)
    totals = last.finish()
    scored, failed = read(f"{out}/part-*"), [json.loads(line)["row"] for line in read(f"{out}/_errors.json*")]
    assert sorted([*map(int, scored), *failed]) == list(range(18))
    assert totals == Totals(6, len(scored), len(failed), 18)


def test_success_marker_needs_all_shards(out: str) -> None:
    filesystem, path = fsspec.url_to_fs(out)
    for number in range(3):
        assert not filesystem.exists(f"{path}/_SUCCESS")
        store = PartStore.open(out, DATASET, IDENTITY, shard=UnitShard(number, 3))
        assert [unit.index for unit in store.pending] == [number, number + 3]
        for unit in store.pending:
            score(store, unit, {0, 1, 2})
        store.finish()
    assert filesystem.exists(f"{path}/_SUCCESS")
    assert not filesystem.exists(f"{path}/part-000000.parquet")  # all its rows are bad
    filesystem.rm(f"{path}/part-000004.parquet")
    assert PartStore.open(out, DATASET, IDENTITY).pending == [UNITS[4]]
    assert not filesystem.exists(f"{path}/_SUCCESS")


def test_uncommitted_part_is_invisible(out: str) -> None:
    with PartStore.open(out, DATASET, IDENTITY).begin(UNITS[0]) as part:
        part.file.write(b"0\n")
    assert read(f"{out}/part-*") == []


@pytest.mark.parametrize("key", ["manifest", "models", "inputs"])
def test_other_run_is_rejected(out: str, key: str) -> None:
    score(PartStore.open(out, DATASET, IDENTITY), UNITS[0])
    dataset = Dataset(UNITS, 18, False, False, "other") if key == "inputs" else DATASET
    with pytest.raises(OutputMismatchError, match=f"different {key};"):
        PartStore.open(out, dataset, IDENTITY | ({} if key == "inputs" else {key: "other"}))
    assert len(PartStore.open(out, DATASET, IDENTITY).pending) == 5


def test_only_a_run_without_parts_can_be_abandoned(out: str) -> None:
    score(store := PartStore.open(out, DATASET, {"manifest": "wrong"}), UNITS[0], {0, 1, 2})
    store.abandon()
    score(store := PartStore.open(out, DATASET, IDENTITY), UNITS[1])
    store.abandon()
    assert PartStore.open(out, DATASET, IDENTITY).committed == Totals(1, 3, 0, 3)


def test_two_runs_that_start_at_once_do_not_both_proceed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    both, publish = threading.Barrier(2, timeout=10), parts.publish
    monkeypatch.setattr(parts, "publish", lambda *arguments: (both.wait(), publish(*arguments)))
    with ThreadPoolExecutor(2) as pool:
        runs = [pool.submit(PartStore.open, str(tmp_path), DATASET, {"manifest": name}) for name in "ab"]
    assert any(isinstance(run.exception(), OutputMismatchError) for run in runs)


def test_folder_with_other_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "old.parquet").touch()
    with pytest.raises(OutputMismatchError, match=r"old\.parquet"):
        PartStore.open(str(tmp_path), DATASET, IDENTITY)
    with pytest.raises(StorageError):
        PartStore.open(str(tmp_path / "old.parquet/out"), DATASET, IDENTITY)


@pytest.mark.parametrize("text", ["3/3", "1", "-1/2", "0/0"])
def test_invalid_shard_is_rejected(text: str) -> None:
    with pytest.raises(DataError, match="--shard"):
        UnitShard.parse(text)
