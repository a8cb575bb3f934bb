"""Commits the output of work units, so that a run can resume and every row appears exactly once.

A unit always writes the same part, atomically, so a repeated attempt replaces an earlier one and no lock is needed.
Before the part, an attempt writes a commit record with its bad rows, whose name holds its counts and the part's digest.
A unit is committed if its part has a record. If attempts differ, the digest selects the record of the one that won.

    part-000007.parquet
    _errors.jsonl, _SUCCESS                         written by `finish`
    _state/run-DIGEST.json                          the manifest, models, options and inputs that all parts share
    _state/000007-ROWS-ERRORS-DIGEST.jsonl          a commit record
"""

from __future__ import annotations

import hashlib
import json
import posixpath
import re
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from io import BytesIO
from typing import IO, Any, NamedTuple, Self

from ensemble_operator.cli.output import format_names, note
from ensemble_operator.cli.scoring.dataset import Dataset, WorkUnit
from ensemble_operator.cli.scoring.dataset import RowError as RowError
from ensemble_runtime.util.filesystems import publish, resolve_filesystem, storage_errors
from ensemble_runtime.util.tables import DataError

PROGRESS_PREFIX = "progress: "
"""Starts the log lines in which a shard reports its totals as JSON."""
_RECORD = re.compile(r"(\d+)-(\d+)-(\d+)-(\w+)\.jsonl")
_NO_PART = "empty"


class OutputMismatchError(DataError):
    """The output folder holds files of another run."""


class Shard(NamedTuple):
    """The share of one process: the units whose index is `number` modulo `shards`."""

    number: int
    shards: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `I/N`, or raise `DataError`."""
        match = re.fullmatch(r"(\d{1,6})/(\d{1,6})", text)
        if match is None or int(match[1]) >= int(match[2]):
            raise DataError(f"--shard: got '{text}', expected I/N with 0 <= I < N")
        return cls(int(match[1]), int(match[2]))


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over committed units. `rows` excludes the bad rows."""

    units: int = 0
    rows: int = 0
    errors: int = 0
    weight: int = 0


class _Record(NamedTuple):
    unit: int
    rows: int
    errors: int
    digest: str

    @property
    def path(self) -> str:
        return f"_state/{self.unit:06d}-{self.rows}-{self.errors}-{self.digest}.jsonl"


class Part:
    """The output of one unit. It is written to `file`, which has no name and so cannot be left behind."""

    def __init__(self, store: PartStore, unit: WorkUnit) -> None:
        self._store, self._unit = store, unit
        self.file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115

    def commit(self, rows: int, errors: Sequence[RowError] = ()) -> None:
        """Publish the part with its number of scored rows and its bad rows, or raise `StorageError`."""
        with self.file:
            self._store.commit(self._unit, self.file, rows, errors)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.file.close()


class PartStore:
    """The output folder of a run, which any number of processes may share."""

    def __init__(self, out: str, dataset: Dataset, suffix: str, shard: Shard | None) -> None:
        self._filesystem, self._root = resolve_filesystem(out)
        self._out, self._dataset, self._suffix, self._shard = out, dataset, suffix, shard
        self._units = dataset.units[shard.number :: shard.shards] if shard else dataset.units
        self._records: dict[int, _Record] = {}
        self._lock = threading.Lock()
        self.errors_path = posixpath.join(out, "_errors.jsonl")

    @classmethod
    def open(
        cls,
        out: str,
        dataset: Dataset,
        identity: Mapping[str, Any],
        suffix: str = ".parquet",
        shard: Shard | None = None,
    ) -> Self:
        """Start or resume a run. `identity` holds everything but the inputs that determines the results, as JSON.

        Raises:
            OutputMismatchError: The folder has parts of another identity or dataset, or unrelated files.
            StorageError: The folder cannot be read or written.
        """
        store = cls(out, dataset, suffix, shard)
        with storage_errors(out):
            store._claim(json.dumps({**identity, "inputs": dataset.fingerprint, "format": suffix}, sort_keys=True))
            store._load_records()
            if len(store._records) < len(dataset.units) and "_SUCCESS" in store._list():  # a part was deleted
                store._remove("_SUCCESS")
        store._log_progress()
        return store

    @property
    def pending(self) -> list[WorkUnit]:
        """The units of this shard that are not committed."""
        return [unit for unit in self._units if unit.index not in self._records]

    @property
    def committed(self) -> Totals:
        """The totals of all shards when the folder was last listed, plus the commits of this process since."""
        return self._sum(self._dataset.units)

    def begin(self, unit: WorkUnit) -> Part:
        """Start a unit's part. Nothing is visible until it is committed."""
        return Part(self, unit)

    def commit(self, unit: WorkUnit, file: IO[bytes], rows: int, errors: Sequence[RowError]) -> None:
        """See `Part.commit`."""
        assert unit.rows in (None, rows + len(errors)), "every row is either scored or reported"
        record = _Record(unit.index, rows, len(errors), _hash(file) if rows else _NO_PART)
        with storage_errors(self._out):
            self._write(record.path, BytesIO("".join(json.dumps(asdict(x)) + "\n" for x in errors).encode()))
            if rows:
                self._write(self._name_part(unit.index), file)
        with self._lock:
            self._records[unit.index] = record
            self._log_progress()

    def finish(self) -> Totals:
        """Collect the bad rows of all shards, write `_SUCCESS` if all units are committed, and return the totals."""
        with storage_errors(self._out), tempfile.TemporaryFile() as errors:
            self._load_records()
            is_complete = len(self._records) == len(self._dataset.units)
            if is_complete or self._shard is None:  # a shard's partial list could replace the complete one
                for record in sorted(self._records.values()):
                    errors.write(self._filesystem.cat_file(self._path(record.path)) if record.errors else b"")
                if errors.tell():
                    self._write("_errors.jsonl", errors)
                elif "_errors.jsonl" in self._list():
                    self._remove("_errors.jsonl")
            if is_complete:
                self._write("_SUCCESS", BytesIO())
                self._log_progress(allRows=self.committed.rows, allErrors=self.committed.errors)
        return self.committed

    def abandon(self) -> None:
        """Remove the run's state if it has no part, so that a corrected command can use the same folder."""
        with storage_errors(self._out):
            if not any(name.startswith("part-") for name in self._list()):
                for name in ("_errors.jsonl", "_SUCCESS", *(f"_state/{name}" for name in sorted(self._list("_state")))):
                    self._remove(name)

    def _claim(self, identity: str) -> None:
        """Write the run's marker and then look for others, so that two runs that start at once cannot both proceed."""
        own = f"run-{hashlib.sha256(identity.encode()).hexdigest()[:16]}.json"
        visible = sorted(name for name in self._list() if not name.startswith((".", "_")))
        markers = self._list_markers()
        if visible and not markers:
            raise OutputMismatchError(
                f"--out: {self._out} has files of no scoring run ({format_names(visible)}); use an empty folder"
            )
        if not markers:
            self._write(f"_state/{own}", BytesIO(identity.encode()))
            markers = self._list_markers()
        for other in markers - {own}:
            theirs, ours = json.loads(self._filesystem.cat_file(self._path(f"_state/{other}"))), json.loads(identity)
            keys = " and ".join(key for key in sorted(ours | theirs) if ours.get(key) != theirs.get(key))
            raise OutputMismatchError(
                f"--out: {self._out} belongs to a run with different {keys}; use another folder, or delete this one"
            )

    def _load_records(self) -> None:
        parts, attempts = self._list(), dict[int, list[_Record]]()  # parts first: each then has its record
        for match in filter(None, map(_RECORD.fullmatch, sorted(self._list("_state")))):
            record = _Record(int(match[1]), int(match[2]), int(match[3]), match[4])
            attempts.setdefault(record.unit, []).append(record)
        records = dict[int, _Record]()
        for unit, found in attempts.items():
            digest: str | None = None
            if self._name_part(unit) not in parts:
                digest = _NO_PART
            elif len({record[:3] for record in found}) > 1 or (len(found) > 1 and found[0].errors):
                with self._filesystem.open(self._path(self._name_part(unit)), "rb") as file:
                    digest = _hash(file)
            records.update((unit, record) for record in found if digest in (None, record.digest))
        self._records = records

    def _sum(self, units: Sequence[WorkUnit]) -> Totals:
        done = [(unit, record) for unit in units if (record := self._records.get(unit.index))]
        sums = (sum(x.rows for _, x in done), sum(x.errors for _, x in done), sum(unit.weight for unit, _ in done))
        return Totals(len(done), *sums)

    def _log_progress(self, **extra: int) -> None:
        if self._shard is not None:
            total = sum(unit.weight for unit in self._dataset.units)
            note(PROGRESS_PREFIX + json.dumps(asdict(self._sum(self._units)) | {"total": total} | extra))

    def _name_part(self, unit: int) -> str:
        return f"part-{unit:06d}{self._suffix}"

    def _path(self, name: str) -> str:
        return posixpath.join(self._root, name).rstrip("/")

    def _list(self, folder: str = "") -> set[str]:
        self._filesystem.invalidate_cache()
        with suppress(FileNotFoundError):
            found = self._filesystem.ls(self._path(folder), detail=True)
            return {posixpath.basename(info["name"]) for info in found if info["type"] == "file"} - {""}
        return set()

    def _list_markers(self) -> set[str]:
        return {name for name in self._list("_state") if name.startswith("run-")}

    def _write(self, name: str, content: IO[bytes]) -> None:
        publish(self._filesystem, content, self._path(name))

    def _remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._filesystem.rm_file(self._path(name))


def _hash(file: IO[bytes]) -> str:
    file.seek(0)
    digest = hashlib.sha256()
    while block := file.read(2**20):
        digest.update(block)
    return digest.hexdigest()[:16]
