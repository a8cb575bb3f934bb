"""Commits the output of work units, so that a run can resume and every row appears exactly once.

A unit always writes the same part, atomically, so a repeated attempt replaces an earlier one and no lock is needed.
Before the part, an attempt writes a commit record with its bad rows, whose name holds its counts and the part's digest.
A unit is committed if its part has a record. If attempts differ, the digest selects the record of the one that won. A
process that resumes verifies the digests of its own parts, and removes those that are damaged.

    part-000007.parquet
    _errors.jsonl, _SUCCESS                         written by `finish`; _SUCCESS holds the row counts as JSON
    _state/run-DIGEST.json                          the manifest, models, options and inputs that all parts share
    _state/000007-ROWS-ERRORS-DIGEST.jsonl          a commit record
    _state/000007-DIGEST.files.json                 the digests of the result files that the part names, if any
    _state/000008.FIRST.ROWS.ERRORS.DIGEST.segment  finished rows of a unit without a part: bad rows, then a part
    photo.png, OUTPUT/photo.npy                     result files, such as masks
"""

from __future__ import annotations

import hashlib
import json
import posixpath
import re
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from io import BytesIO
from typing import IO, Any, NamedTuple, Self

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import publish, resolve_filesystem, storage_errors
from ensemblectl.running.score.dataset import Dataset, WorkUnit
from ensemblectl.running.score.dataset import RowCountError as RowCountError
from ensemblectl.running.score.dataset import RowError as RowError
from ensemblectl.util.messages import format_names, note

PROGRESS_PREFIX = "progress: "
"""Starts the log lines in which a shard reports its totals as JSON."""
_RECORD = re.compile(r"(\d+)-(\d+)-(\d+)-(\w+)\.jsonl")
_SEGMENT = re.compile(r"(\d+)\.(\d+)\.(\d+)\.(\d+)\.(\w+)\.segment")
_TEMPORARY_FILE = re.compile(r"\.(?:part-)?(\d+)[-.].*\.tmp")
"""The partial copy of a part or a record, which remains if its process is killed."""
_NO_PART = "empty"


class OutputMismatchError(DataError):
    """The output folder holds files of another run."""


class UnitShard(NamedTuple):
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


class Segment(NamedTuple):
    """Consecutive finished rows of a unit that is not committed. `first` counts from the unit's first row."""

    unit: int
    first: int
    rows: int
    errors: int
    digest: str

    @property
    def end(self) -> int:
        """The `first` of the next segment."""
        return self.first + self.rows + self.errors

    @property
    def path(self) -> str:
        """Its path in the output folder."""
        return f"_state/{self.unit:06d}.{self.first}.{self.rows}.{self.errors}.{self.digest}.segment"


class Part:
    """The output of one unit. It is written to `file`, which has no name and so cannot be left behind."""

    def __init__(self, store: PartStore, unit: WorkUnit) -> None:
        self._store, self._unit = store, unit
        self.file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115

    def commit(
        self,
        rows: int,
        errors: Sequence[RowError] = (),
        rows_read: int | None = None,
        result_files: Mapping[str, str] | None = None,
    ) -> None:
        """Publish the part with its number of scored rows, its bad rows, and the digests of its result files.

        Raises:
            RowCountError: These do not add up to `rows_read`, or to the rows that the file's metadata states.
            StorageError: The folder cannot be written.
        """
        with self.file:
            for expected in (rows_read, self._unit.rows):
                if expected not in (None, rows + len(errors)):
                    name = self._unit.files[0].name if self._unit.files else f"part {self._unit.index}"
                    raise RowCountError(
                        f"{name}: {rows:,} rows were scored and {len(errors):,} are bad, expected {expected:,} in all; "
                        "the part was not written; please report this"
                    )
            self._store.commit(self._unit, self.file, rows, errors, result_files)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.file.close()


class PartStore:
    """The output folder of a run, which any number of processes may share."""

    def __init__(self, out: str, dataset: Dataset, suffix: str, shard: UnitShard | None) -> None:
        self._filesystem, self._root = resolve_filesystem(out)
        self.out = out
        self._dataset = dataset
        self._suffix = suffix
        self._shard = shard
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
        shard: UnitShard | None = None,
        is_compatible: Callable[[IO[bytes]], bool] = lambda _: True,
    ) -> Self:
        """Start or resume a run. `identity` holds everything but the inputs that determines the results, as JSON.

        A part is computed again if it is damaged, or if `is_compatible` rejects its content.

        Raises:
            OutputMismatchError: The folder has parts of another identity or dataset, or unrelated files.
            StorageError: The folder cannot be read or written.
        """
        store = cls(out, dataset, suffix, shard)
        with storage_errors(out):
            store._claim(json.dumps({**identity, "inputs": dataset.fingerprint, "format": suffix}, sort_keys=True))
            store._remove_unusable_parts(is_compatible)
            store._load_records()
            if len(store._records) < len(dataset.units) and "_SUCCESS" in store._list():  # a part is gone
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

    def commit(
        self,
        unit: WorkUnit,
        file: IO[bytes],
        rows: int,
        errors: Sequence[RowError],
        result_files: Mapping[str, str] | None = None,
    ) -> None:
        """See `Part.commit`."""
        record = _Record(unit.index, rows, len(errors), _hash(file) if rows else _NO_PART)
        with storage_errors(self.out):
            if result_files:
                self._write(_name_file_list(unit.index, record.digest), BytesIO(json.dumps(result_files).encode()))
            self._write(record.path, BytesIO(_dump_errors(errors)))
            if rows:
                self._write(self._name_part(unit.index), file)
        with self._lock:
            self._records[unit.index] = record
            self._log_progress()

    def write_segment(
        self, unit: WorkUnit, first: int, part: IO[bytes], rows: int, errors: Sequence[RowError]
    ) -> Segment:
        """Publish some rows of a unit, given a file in the format of a part with the good ones."""
        with storage_errors(self.out), tempfile.TemporaryFile() as file:
            file.write(_dump_errors(errors))
            part.seek(0)
            shutil.copyfileobj(part, file)
            segment = Segment(unit.index, first, rows, len(errors), _hash(file))
            self._write(segment.path, file)
        return segment

    @contextmanager
    def open_segment(self, segment: Segment) -> Iterator[tuple[list[RowError], IO[bytes]]]:
        """Yield the bad rows of a segment, and a stream whose remainder is the file with its good rows."""
        with storage_errors(self.out), self._filesystem.open(self._path(segment.path), "rb") as file:
            yield [RowError(**json.loads(file.readline())) for _ in range(segment.errors)], file

    def load_segments(self) -> dict[int, list[Segment]]:
        """Return by pending unit the intact segments that follow each other from its first row."""
        chains: dict[int, list[Segment]] = {unit.index: [] for unit in self.pending}
        with storage_errors(self.out):
            for segment in self._list_segments():
                chain = chains.get(segment.unit)
                if chain is None or segment.first != (chain[-1].end if chain else 0):
                    continue
                with self._filesystem.open(self._path(segment.path), "rb") as file:
                    if _hash(file) == segment.digest:
                        chain.append(segment)
        return {unit: chain for unit, chain in chains.items() if chain}

    def remove_segments(self, segments: Sequence[Segment]) -> None:
        """Remove segments that a part has replaced."""
        with storage_errors(self.out):
            for segment in segments:
                self._remove(segment.path)

    def _list_segments(self) -> list[Segment]:
        segments = []
        for match in filter(None, map(_SEGMENT.fullmatch, self._list("_state"))):
            segments.append(Segment(int(match[1]), int(match[2]), int(match[3]), int(match[4]), match[5]))
        return sorted(segments)

    def write_result_file(self, path: str, content: bytes) -> str:
        """Publish a result file under a relative path, and return its digest for `Part.commit`."""
        file = BytesIO(content)
        with storage_errors(self.out):
            self._write(path, file)
        return _hash(file)

    def finish(self) -> Totals:
        """Collect the bad rows of all shards, write `_SUCCESS` if all units are committed, and return the totals."""
        with storage_errors(self.out), tempfile.TemporaryFile() as errors:
            self._remove_temporary_files()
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
                self.remove_segments(self._list_segments())
                self._write("_SUCCESS", BytesIO(json.dumps(self.count_rows()).encode() + b"\n"))
                self._log_progress(allRows=self.committed.rows, allErrors=self.committed.errors)
        return self.committed

    def count_rows(self) -> dict[str, Any]:
        """Return the rows that were read, scored and listed as bad, in all and for each table file.

        `Part.commit` has checked for each unit that the first number is the sum of the other two.
        """
        by_file: dict[str, list[WorkUnit]] = {name: [] for name in self._dataset.tables}
        if not by_file:
            return self._count_rows(self._dataset.units)
        for unit in self._dataset.units:
            by_file[unit.files[0].name].append(unit)
        files = [{"file": name, **self._count_rows(units)} for name, units in by_file.items()]
        return self._count_rows(self._dataset.units) | {"files": files}

    def _count_rows(self, units: Sequence[WorkUnit]) -> dict[str, Any]:
        totals = self._sum(units)
        return {"rowsRead": totals.rows + totals.errors, "rows": totals.rows, "badRows": totals.errors}

    def abandon(self) -> None:
        """Remove the run's state if it has no results, so that a corrected command can use the same folder."""
        with storage_errors(self.out):
            has_segments = any(segment.rows for segment in self._list_segments())
            if not has_segments and all(name.startswith((".", "_")) for name in self._list()):
                for name in ("_errors.jsonl", "_SUCCESS", *(f"_state/{name}" for name in sorted(self._list("_state")))):
                    self._remove(name)

    def _claim(self, identity: str) -> None:
        """Write the run's marker and then look for others, so that two runs that start at once cannot both proceed."""
        own = f"run-{hashlib.sha256(identity.encode()).hexdigest()[:16]}.json"
        visible = sorted(name for name in self._list() if not name.startswith((".", "_")))
        markers = self._list_markers()
        if visible and not markers:
            raise OutputMismatchError(
                f"--out: {self.out} has files of no scoring run ({format_names(visible)}); use an empty folder"
            )
        if not markers:
            self._write(f"_state/{own}", BytesIO(identity.encode()))
            markers = self._list_markers()
        for other in markers - {own}:
            theirs, ours = json.loads(self._filesystem.cat_file(self._path(f"_state/{other}"))), json.loads(identity)
            keys = " and ".join(key for key in sorted(ours | theirs) if ours.get(key) != theirs.get(key))
            raise OutputMismatchError(
                f"--out: {self.out} belongs to a run with different {keys}; use another folder, or delete this one"
            )

    def _remove_unusable_parts(self, is_compatible: Callable[[IO[bytes]], bool]) -> None:
        """Remove this shard's parts and records that have changed since their commit, so that they are redone."""
        parts = self._list()  # parts first: each then has its record
        attempts = self._list_records()
        state = self._list("_state")
        for unit in self._units:
            name = self._name_part(unit.index)
            digests = {record.digest for record in attempts.get(unit.index, ()) if self._verify_record(record)}
            if name not in parts:
                continue
            with self._filesystem.open(self._path(name), "rb") as file:
                digest = _hash(file)
                is_intact = digest in digests
                is_usable = is_intact and is_compatible(file)
            if not is_usable:
                note(f"{name} {'has other id types' if is_intact else 'is damaged'}, and is computed again")
                self._remove(name)
                continue
            file_list = _name_file_list(unit.index, digest)
            if posixpath.basename(file_list) in state and not self._verify_result_files(file_list):
                note(f"a result file of {name} is missing or damaged, and is computed again")
                self._remove(name)

    def _verify_result_files(self, file_list: str) -> bool:
        """Return whether each file of a part's list has the digest that it was committed with."""
        try:
            for path, digest in json.loads(self._filesystem.cat_file(self._path(file_list))).items():
                with self._filesystem.open(self._path(path), "rb") as file:
                    if _hash(file) != digest:
                        return False
        except (FileNotFoundError, ValueError):
            return False
        return True

    def _verify_record(self, record: _Record) -> bool:
        """Return whether a record still lists all its bad rows, and remove it if not."""
        if not record.errors or self._filesystem.cat_file(self._path(record.path)).count(b"\n") == record.errors:
            return True
        self._remove(record.path)
        return False

    def _remove_temporary_files(self) -> None:
        """Remove what killed processes left of this shard's units. Other shards may still be writing theirs."""
        own = {unit.index for unit in self._units}
        for folder in ("", "_state"):
            for name in self._list(folder):
                match = _TEMPORARY_FILE.fullmatch(name)
                is_stale = int(match[1]) in own if match else self._shard is None and name.endswith(".tmp")
                if is_stale and name.startswith("."):
                    self._remove(posixpath.join(folder, name))

    def _list_records(self) -> dict[int, list[_Record]]:
        attempts: dict[int, list[_Record]] = {}
        for match in filter(None, map(_RECORD.fullmatch, sorted(self._list("_state")))):
            record = _Record(int(match[1]), int(match[2]), int(match[3]), match[4])
            attempts.setdefault(record.unit, []).append(record)
        return attempts

    def _load_records(self) -> None:
        parts = self._list()  # parts first: each then has its record
        records = dict[int, _Record]()
        for unit, found in self._list_records().items():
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


def _dump_errors(errors: Sequence[RowError]) -> bytes:
    return "".join(json.dumps(asdict(error)) + "\n" for error in errors).encode()


def _name_file_list(unit: int, digest: str) -> str:
    return f"_state/{unit:06d}-{digest}.files.json"


def _hash(file: IO[bytes]) -> str:
    file.seek(0)
    digest = hashlib.sha256()
    while block := file.read(2**20):
        digest.update(block)
    return digest.hexdigest()[:16]
