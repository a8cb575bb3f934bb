"""Writes and reads samples files: a few dozen rows with each member's outputs, and whole requests with their results.

A samples file is a zip archive, which `numpy.load` opens too. It holds ``samples.json`` and one ``.npy`` entry for each
tensor, and no pickle. Rows of one shape form a batch, so texts and tables need one batch, and ragged rows several.

Files are written in version 3, and each earlier version is a subset of it. Version 2 added outputs of which only a
subset is stored. Since version 3, the requests may exceed `MAX_BYTES`, and there may be no batch.
"""

from __future__ import annotations

import hashlib
import io
import zipfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, Field, ValidationError

from ensemble_runtime.checks.requests import Provenance, RowBatch, StoredRequest, Tensors
from ensemble_runtime.checks.subsets import MAX_VALUES, is_large_row, take_subset
from ensemble_runtime.config.verification import MemberDigests
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.migrations.results import read_results

REPLICA_REQUESTS = 32
"""A replica checks only the first requests."""
FORMAT_VERSION = 3
MAX_ROWS = 256
MAX_BYTES = 64 * 2**20
"""The limit of the decompressed content, without the requests."""
MAX_FILE_BYTES = 2**30
"""The limit of the file, and of all its decompressed content."""

_HEADER = "samples.json"
_REQUESTS = "requests/"
_REQUEST_INDEX = f"{_REQUESTS}index.json"
_MAX_REQUEST_ROWS = 2**20
_REMEDY = "write it again with `save` or `ensemblectl verify --write`"
_DTYPE_KINDS = "biufS"


@dataclass(frozen=True, slots=True)
class SampleBatch:
    """Rows of one shape."""

    inputs: Tensors
    outputs: Mapping[str, Tensors]
    """Each member's outputs, as `return_members` returns them."""
    full_shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """The shape of a row, for each output that holds only the result of `take_subset`."""
    combined: Tensors = field(default_factory=dict)
    """The outputs of the rule, if all its inputs are stored."""

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(next(iter(self.inputs.values())))

    def compact(self, names: Collection[str]) -> SampleBatch:
        """Return the batch with a subset in place of each of these outputs, if its rows are large."""
        full_shapes = dict(self.full_shapes)
        outputs = {member: dict(tensors) for member, tensors in self.outputs.items()}
        for name in names:
            shapes = {tensors[name].shape[1:] for tensors in outputs.values()}
            if len(shapes) != 1 or not is_large_row(*shapes):
                continue
            (full_shapes[name],) = shapes
            for tensors in outputs.values():
                tensors[name] = take_subset(tensors[name])
        return SampleBatch(self.inputs, outputs, full_shapes, {} if full_shapes else self.combined)


@dataclass(frozen=True, slots=True)
class Samples:
    """The content of a samples file. Every batch has outputs for every member."""

    members: Mapping[str, MemberDigests]
    batches: Sequence[SampleBatch]
    as_trained: tuple[str, ...] = ()
    """The members whose outputs are known to be those of their versions of training."""
    rule: str | None = None
    """The digest of the rule that has returned `SampleBatch.combined`."""
    requests: Sequence[StoredRequest] = ()
    provenance: Provenance = field(default_factory=Provenance)

    def list_real_requests(self) -> list[StoredRequest]:
        """Return the requests that are certainly the user's own."""
        numbered = enumerate(self.requests)
        return [request for position, request in numbered if not self.provenance.may_be_synthetic(position)]


class _Version(BaseModel):
    version: int


class _BatchEntries(BaseModel):
    """The names of the archive's entries that hold a batch's tensors."""

    inputs: dict[str, str]
    outputs: dict[str, dict[str, str]]
    full_shapes: dict[str, tuple[int, ...]] = {}
    combined: dict[str, str] = {}


class _Header(_Version):
    members: dict[str, MemberDigests]
    batches: list[_BatchEntries]
    as_trained: tuple[str, ...] = ()
    rule: str | None = None
    provenance: Provenance | None = None
    """It is set if the file has requests."""


class _RowEntries(BaseModel):
    inputs: dict[str, str]
    outputs: dict[str, str]


class _RequestEntries(BaseModel):
    inputs: dict[str, str]
    results: dict[str, str]
    batches: list[_RowEntries]


class _RequestIndex(BaseModel):
    requests: list[_RequestEntries] = Field(min_length=1)


def write_samples(path: Path, samples: Samples) -> str:
    """Write a samples file, and return its SHA-256 digest. Equal samples give equal files.

    Raises:
        ManifestError: The samples are inconsistent or exceed a limit, or the file cannot be written.
    """
    try:
        content = encode_samples(samples)
        path.write_bytes(content)
    except ValueError as error:
        raise ManifestError(f"{path}: {error}") from error
    except OSError as error:
        raise ManifestError(f"{path}: {error.strerror}") from error
    return hashlib.sha256(content).hexdigest()


def encode_samples(samples: Samples, compression: int = zipfile.ZIP_DEFLATED) -> bytes:
    """Return the content of a samples file.

    Raises:
        ValueError: The samples are inconsistent or exceed a limit.
    """
    _check_samples(samples, has_requests=bool(samples.requests))
    entries = _encode_entries(samples)
    _check_entry_sizes({name: len(content) for name, content in entries.items()})
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in entries.items():
            level = 1 if name.startswith(_REQUESTS) else None  # they can be large, and floats hardly shrink
            # Unlike a name, a ZipInfo has a fixed timestamp.
            archive.writestr(zipfile.ZipInfo(name), content, compression, level)
    return buffer.getvalue()


def decode_samples(file: Path | IO[bytes], max_requests: int | None = None) -> Samples:
    """Decode a samples file. `read_samples` lists what a damaged one raises."""
    with zipfile.ZipFile(file) as archive:
        _check_entry_sizes({entry.filename: entry.file_size for entry in archive.infolist()})
        results = read_results(archive, max_requests)
        if results is None:
            return _decode_entries(archive, max_requests)
    requests = [StoredRequest(*tensors) for tensors in results.requests]
    _check_requests(requests)
    return Samples({}, (), requests=requests, provenance=Provenance(saved_ensemble=results.ensemble_digest))


def read_samples(path: Path, max_requests: int | None = None) -> Samples:
    """Read a samples file, with all its requests or only the first ones.

    Raises:
        ManifestError: It is not a samples file, has a later version, or exceeds a limit.
    """
    try:
        _check_size(path.stat().st_size, MAX_FILE_BYTES)
        samples = decode_samples(path, max_requests)
    except OSError as error:
        raise ManifestError(f"verification: {path}: {error.strerror or error}; {_REMEDY}") from error
    except (ValidationError, KeyError, EOFError, MemoryError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        raise ManifestError(f"verification: {path} is not a samples file; {_REMEDY}") from error
    except ValueError as error:
        raise ManifestError(f"verification: {path}: {error}; {_REMEDY}") from error
    return samples


class _EntryWriter:
    """Gives each tensor an entry of the archive."""

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix
        self.entries: dict[str, bytes] = {}

    def add(self, tensors: Tensors) -> dict[str, str]:
        names = {}
        for name, values in tensors.items():
            names[name] = f"{self._prefix}{len(self.entries)}.npy"
            self.entries[names[name]] = _encode_array(values)
        return names


def _encode_entries(samples: Samples) -> dict[str, bytes]:
    writer = _EntryWriter()
    batches = []
    for batch in samples.batches:
        inputs = writer.add(batch.inputs)
        outputs = {member: writer.add(tensors) for member, tensors in batch.outputs.items()}
        combined = writer.add(batch.combined)
        shapes = dict(batch.full_shapes)
        batches.append(_BatchEntries(inputs=inputs, outputs=outputs, full_shapes=shapes, combined=combined))
    entries = writer.entries | _encode_requests(samples.requests)
    header = _Header(
        version=FORMAT_VERSION,
        members=dict(samples.members),
        batches=batches,
        as_trained=samples.as_trained,
        rule=samples.rule,
        provenance=samples.provenance if samples.requests else None,
    )
    return {_HEADER: header.model_dump_json().encode(), **entries}


def _encode_requests(requests: Sequence[StoredRequest]) -> dict[str, bytes]:
    if not requests:
        return {}
    writer = _EntryWriter(_REQUESTS)
    index = []
    for request in requests:
        inputs = writer.add(request.inputs)
        batches = []
        for batch in request.batches:
            batches.append(_RowEntries(inputs=writer.add(batch.inputs), outputs=writer.add(batch.outputs)))
        index.append(_RequestEntries(inputs=inputs, results=writer.add(request.results), batches=batches))
    return {_REQUEST_INDEX: _RequestIndex(requests=index).model_dump_json().encode(), **writer.entries}


def _encode_array(values: NDArray[Any]) -> bytes:
    if values.dtype.kind in "OSU":  # also drops the padding to `maxBytes`
        texts = [text if isinstance(text, bytes) else str(text).encode() for text in values.ravel().tolist()]
        values = np.array(texts, "S").reshape(values.shape)
    buffer = io.BytesIO()
    np.save(buffer, np.ascontiguousarray(values), allow_pickle=False)
    return buffer.getvalue()


def _decode_entries(archive: zipfile.ZipFile, max_requests: int | None) -> Samples:
    text = _read_entry(archive, _HEADER)
    version = _Version.model_validate_json(text).version
    if not 1 <= version <= FORMAT_VERSION:
        raise ValueError(f"got format version {version}, expected 1 to {FORMAT_VERSION}")
    header = _Header.model_validate_json(text)
    unread = set(archive.namelist())

    def read_tensors(entries: Mapping[str, str]) -> Tensors:
        tensors = {}
        for name, entry in entries.items():
            unread.remove(entry)  # an entry that is named twice would evade the size limit
            tensors[name] = _decode_array(_read_entry(archive, entry))
        return tensors

    batches = []
    for batch in header.batches:
        outputs = {member: read_tensors(entries) for member, entries in batch.outputs.items()}
        combined = read_tensors(batch.combined)
        batches.append(SampleBatch(read_tensors(batch.inputs), outputs, batch.full_shapes, combined))

    requests = []
    has_requests = header.provenance is not None
    if has_requests and max_requests != 0:
        index = _RequestIndex.model_validate_json(_read_entry(archive, _REQUEST_INDEX))
        for request in index.requests[:max_requests]:
            rows = [RowBatch(read_tensors(part.inputs), read_tensors(part.outputs)) for part in request.batches]
            requests.append(StoredRequest(read_tensors(request.inputs), read_tensors(request.results), rows))
    provenance = header.provenance or Provenance()
    samples = Samples(header.members, batches, header.as_trained, header.rule, requests, provenance)
    _check_samples(samples, has_requests=has_requests)
    return samples


def _read_entry(archive: zipfile.ZipFile, name: str) -> bytes:
    with archive.open(name) as file:
        # Without a size, zipfile decompresses more than the entry declares.
        return file.read(archive.getinfo(name).file_size)


def _decode_array(content: bytes) -> NDArray[Any]:
    values: NDArray[Any] = np.lib.format.read_array(io.BytesIO(content), allow_pickle=False)
    if values.dtype.kind not in _DTYPE_KINDS:
        raise ValueError(f"got a tensor of {values.dtype}, expected numbers or bytes")
    return values


def _check_entry_sizes(sizes: Mapping[str, int]) -> None:
    _check_size(sum(sizes.values()), MAX_FILE_BYTES)
    _check_size(sum(size for name, size in sizes.items() if not name.startswith(_REQUESTS)), MAX_BYTES)
    _check_size(sizes.get(_REQUEST_INDEX, 0), MAX_BYTES)


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise ValueError(f"got {size:,} bytes of samples, expected at most {limit:,}; use smaller or fewer rows")


def _check_samples(samples: Samples, *, has_requests: bool) -> None:
    _check_requests(samples.requests)
    for batch in samples.batches:
        if not batch.inputs or batch.outputs.keys() != samples.members.keys():
            raise ValueError("expected inputs, and the outputs of every member, in every batch")
        tensors: list[NDArray[Any]] = []
        for named in (batch.inputs, batch.combined, *batch.outputs.values()):
            tensors += named.values()
        row_counts = {values.shape[:1] for values in tensors}
        if len(row_counts) > 1 or not all(values.ndim and values.size for values in tensors):
            raise ValueError("expected the same number of rows in all tensors of a batch, and no empty tensor")
        _check_subsets(batch)
    rows = sum(batch.rows for batch in samples.batches)
    is_empty = not rows and not has_requests
    if is_empty or rows > MAX_ROWS:
        raise ValueError(f"got {rows} rows, expected 1 to {MAX_ROWS}")


def _check_requests(requests: Sequence[StoredRequest]) -> None:
    total_rows = 0
    for request in requests:
        _check_batch_axis(request.inputs, request.results)
        for batch in request.batches:
            _check_batch_axis(batch.inputs, batch.outputs)
        rows = sum(batch.rows for batch in request.batches)
        if request.items > 1 and rows not in (0, request.items):
            raise ValueError(f"got {rows} rows for a request of {request.items} records, expected one for each")
        total_rows += max(rows, request.items)
    # An empty tensor can have any number of rows.
    if total_rows > _MAX_REQUEST_ROWS:
        raise ValueError(f"got requests with {total_rows:,} rows, expected at most {_MAX_REQUEST_ROWS:,}")


def _check_batch_axis(inputs: Tensors, outputs: Tensors) -> None:
    row_counts = {values.shape[:1] for values in (*inputs.values(), *outputs.values())}
    has_rows = row_counts.isdisjoint({(), (0,)})
    if not inputs or not has_rows or len(row_counts) > 1:
        raise ValueError("expected inputs, and the same number of rows in all tensors of a request")


def _check_subsets(batch: SampleBatch) -> None:
    for name, shape in batch.full_shapes.items():
        for tensors in batch.outputs.values():
            is_subset = name in tensors and tensors[name].shape[1:] == (MAX_VALUES,)
            if not is_subset or not is_large_row(shape):
                raise ValueError(f"expected {MAX_VALUES} values of each row of output '{name}'")
