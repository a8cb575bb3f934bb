"""Writes and reads samples files: a few dozen input rows, and each member's outputs for them.

A samples file is a zip archive, which `numpy.load` opens too. It holds ``samples.json`` and one ``.npy`` entry for each
tensor, and no pickle. Rows of one shape form a batch, so texts and tables need one batch, and ragged rows several.

Version 2 adds outputs of which only a subset is stored. A file without those has version 1, for earlier runtimes.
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

from ensemble_runtime.compare.member_digests import MemberDigests
from ensemble_runtime.compare.subsets import MAX_VALUES, is_large_row, take_subset
from ensemble_runtime.errors import ManifestError

FORMAT_VERSION = 2
MAX_ROWS = 256
MAX_BYTES = 64 * 2**20
"""The limit of the file, and of its content when it is decompressed."""

_HEADER = "samples.json"
_REMEDY = "write it again with `ensemblectl verify --write`"
_DTYPE_KINDS = "biufS"

Tensors = Mapping[str, NDArray[Any]]
"""Arrays of shape (rows, *shape) by the manifest's tensor names. Texts are read as UTF-8 bytes, of dtype ``S``."""


@dataclass(frozen=True, slots=True)
class SampleBatch:
    """Rows of one shape."""

    inputs: Tensors
    outputs: Mapping[str, Tensors]
    """Each member's outputs, as `return_members` returns them."""
    full_shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """The shape of a row, for each output that holds only the result of `take_subset`."""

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
        return SampleBatch(self.inputs, outputs, full_shapes)


@dataclass(frozen=True, slots=True)
class Samples:
    """The content of a samples file. Every batch has outputs for every member."""

    members: Mapping[str, MemberDigests]
    batches: Sequence[SampleBatch]
    as_trained: tuple[str, ...] = ()
    """The members whose outputs are known to be those of their versions of training."""


class _Version(BaseModel):
    version: int


class _BatchEntries(BaseModel):
    """The names of the archive's entries that hold a batch's tensors."""

    inputs: dict[str, str]
    outputs: dict[str, dict[str, str]]
    full_shapes: dict[str, tuple[int, ...]] = Field({}, exclude_if=lambda shapes: not shapes)


class _Header(_Version):
    members: dict[str, MemberDigests]
    batches: list[_BatchEntries]
    as_trained: tuple[str, ...] = Field((), exclude_if=lambda names: not names)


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
    _check_samples(samples)
    entries = _encode_entries(samples)
    _check_size(sum(len(content) for content in entries.values()))
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in entries.items():
            # Unlike a name, a ZipInfo has a fixed timestamp.
            archive.writestr(zipfile.ZipInfo(name), content, compression)
    return buffer.getvalue()


def decode_samples(file: Path | IO[bytes]) -> Samples:
    """Decode a samples file. `read_samples` lists what a damaged one raises."""
    with zipfile.ZipFile(file) as archive:
        _check_size(sum(entry.file_size for entry in archive.infolist()))
        samples = _decode_entries(archive)
    _check_samples(samples)
    return samples


def read_samples(path: Path) -> Samples:
    """Read a samples file.

    Raises:
        ManifestError: It is not a samples file, has a later version, or exceeds a limit.
    """
    try:
        _check_size(path.stat().st_size)
        samples = decode_samples(path)
    except OSError as error:
        raise ManifestError(f"verification: {path}: {error.strerror or error}; {_REMEDY}") from error
    except (ValidationError, KeyError, EOFError, MemoryError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        raise ManifestError(f"verification: {path} is not a samples file; {_REMEDY}") from error
    except ValueError as error:
        raise ManifestError(f"verification: {path}: {error}; {_REMEDY}") from error
    return samples


def _encode_entries(samples: Samples) -> dict[str, bytes]:
    entries: dict[str, bytes] = {}

    def add_tensors(tensors: Tensors) -> dict[str, str]:
        names = {}
        for name, values in tensors.items():
            names[name] = f"{len(entries)}.npy"
            entries[names[name]] = _encode_array(values)
        return names

    batches = []
    for batch in samples.batches:
        inputs = add_tensors(batch.inputs)
        outputs = {member: add_tensors(tensors) for member, tensors in batch.outputs.items()}
        batches.append(_BatchEntries(inputs=inputs, outputs=outputs, full_shapes=dict(batch.full_shapes)))
    version = FORMAT_VERSION if any(batch.full_shapes for batch in batches) else 1
    header = _Header(version=version, members=dict(samples.members), batches=batches, as_trained=samples.as_trained)
    return {_HEADER: header.model_dump_json().encode(), **entries}


def _encode_array(values: NDArray[Any]) -> bytes:
    if values.dtype.kind in "OSU":  # also drops the padding to `maxBytes`
        texts = [text if isinstance(text, bytes) else str(text).encode() for text in values.ravel().tolist()]
        values = np.array(texts, "S").reshape(values.shape)
    buffer = io.BytesIO()
    np.save(buffer, np.ascontiguousarray(values), allow_pickle=False)
    return buffer.getvalue()


def _decode_entries(archive: zipfile.ZipFile) -> Samples:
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
        batches.append(SampleBatch(read_tensors(batch.inputs), outputs, batch.full_shapes))
    return Samples(header.members, batches, header.as_trained)


def _read_entry(archive: zipfile.ZipFile, name: str) -> bytes:
    with archive.open(name) as file:
        return file.read(MAX_BYTES)  # without a size, zipfile decompresses more than the entry declares


def _decode_array(content: bytes) -> NDArray[Any]:
    values: NDArray[Any] = np.lib.format.read_array(io.BytesIO(content), allow_pickle=False)
    if values.dtype.kind not in _DTYPE_KINDS:
        raise ValueError(f"got a tensor of {values.dtype}, expected numbers or bytes")
    return values


def _check_size(size: int) -> None:
    if size > MAX_BYTES:
        raise ValueError(f"got {size:,} bytes of samples, expected at most {MAX_BYTES:,}; use smaller or fewer rows")


def _check_samples(samples: Samples) -> None:
    for batch in samples.batches:
        if not batch.inputs or batch.outputs.keys() != samples.members.keys():
            raise ValueError("expected inputs, and the outputs of every member, in every batch")
        tensors = [values for named in (batch.inputs, *batch.outputs.values()) for values in named.values()]
        row_counts = {values.shape[:1] for values in tensors}
        if len(row_counts) > 1 or not all(values.ndim and values.size for values in tensors):
            raise ValueError("expected the same number of rows in all tensors of a batch, and no empty tensor")
        _check_subsets(batch)
    rows = sum(batch.rows for batch in samples.batches)
    if not 1 <= rows <= MAX_ROWS:
        raise ValueError(f"got {rows} rows, expected 1 to {MAX_ROWS}")


def _check_subsets(batch: SampleBatch) -> None:
    for name, shape in batch.full_shapes.items():
        for tensors in batch.outputs.values():
            is_subset = name in tensors and tensors[name].shape[1:] == (MAX_VALUES,)
            if not is_subset or not is_large_row(shape):
                raise ValueError(f"expected {MAX_VALUES} values of each row of output '{name}'")
