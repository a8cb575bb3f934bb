"""Lists a dataset, splits it into work units, and reads them in chunks.

The units depend only on the files, so every process of a run computes the same ones without coordination.
"""

from __future__ import annotations

import atexit
import glob
import hashlib
import json
import math
import os
import posixpath
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import PurePosixPath
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.cli.data import files as formats
from ensemble_operator.cli.data.files import TextFormat
from ensemble_operator.cli.data.images import import_pillow, natural_key
from ensemble_operator.cli.output import format_names, note
from ensemble_runtime.util.filesystems import StorageError, resolve_filesystem, storage_errors
from ensemble_runtime.util.tables import DataError, TextColumns, decode_lines, no_text_columns, read_table_blocks

_UNITS = 64
"""A dataset is split into about this many units, unless they would exceed the following sizes."""
_UNIT_IMAGES, _UNIT_ROWS, _UNIT_BYTES = 2048, 2**17, 2**26
_CHUNK_ROWS, _CHUNK_BYTES, _CHUNK_CELLS = 2**16, 2**23, 2**16
_IGNORED = ("/", "/_SUCCESS", "/_metadata", "/_common_metadata", "/lost+found")
_VERSION_KEYS = ("ETag", "etag", "blob_id", "mtime")


@dataclass(frozen=True, slots=True)
class RowError:
    """A row that was not scored. `row` counts from 0 within the file, and is None for an image."""

    file: str
    row: int | None
    reason: str


@dataclass(frozen=True, slots=True)
class DataFile:
    """An input file. `name` is relative to the folder that contains all inputs."""

    filesystem: Any
    path: str
    name: str
    size: int
    version: str

    def read(self) -> bytes:
        """Return the content, or raise `StorageError`."""
        with storage_errors(self.name):
            return bytes(self.filesystem.cat_file(self.path))


@dataclass(frozen=True, slots=True)
class WorkUnit:
    """The rows that become one output part: some images, some row groups or rows of a file, or a whole file."""

    files: tuple[DataFile, ...]
    format: str | None
    rows: int | None = None
    first_row: int = 0
    row_groups: tuple[int, ...] = ()
    index: int = 0
    weight: int = 0
    """The amount of work: rows if the dataset's rows are known, and otherwise bytes."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """Rows of one file, with their numbers in it."""

    file: str
    rows: NDArray[np.int64]
    columns: Any
    """A `pyarrow.RecordBatch` for Parquet, and otherwise arrays by name."""
    errors: Sequence[RowError] = ()
    """Malformed rows, which are not in `columns`."""
    decimal: str = "."
    """The decimal mark of numbers in a column that stayed text because one of its cells is not a number."""


@dataclass(frozen=True)
class Dataset:
    """The work units of a run. `fingerprint` changes with any file's name, size or version."""

    units: tuple[WorkUnit, ...]
    rows: int | None
    is_images: bool
    has_many_files: bool
    fingerprint: str

    def read(
        self,
        unit: WorkUnit,
        text_format: TextFormat = TextFormat(),  # noqa: B008  # frozen
        is_text: TextColumns = no_text_columns,
    ) -> Iterator[Chunk]:
        """Read a unit that is not of images. Only .npz, .json and Fortran-order .npy files are read whole.

        Raises:
            DataError: The file is malformed, or changed after it was listed.
            StorageError: The file cannot be read.
        """
        (file,) = unit.files
        with storage_errors(file.name), file.filesystem.open(file.path, "rb") as stream:
            if unit.format == "parquet":
                yield from _read_parquet(stream, unit)
            elif unit.format == "npy" and unit.rows is not None:
                yield from _read_npy(stream, unit)
            elif unit.format in ("npy", "npz"):
                yield _to_chunk(file.name, formats.read_numpy(stream.read(), file.name, unit.format))
            else:
                lines = decode_lines(stream, file.name, text_format.encoding)
                yield from _read_text(lines, unit, text_format.decimal, is_text)
            file.filesystem.invalidate_cache()
            if _to_file(file.filesystem, file.filesystem.info(file.path), file.path, file.name) != file:
                raise DataError(f"{file.name}: the file changed during the run; score it again with another --out")


def list_dataset(patterns: Sequence[str], exclude: str | None = None) -> Dataset:
    """List files, folders, globs and `-` (standard input), without the files in the folder `exclude`.

    Raises:
        DataError: A pattern matches nothing, or a file has an unsupported format.
        StorageError: A location cannot be read.
    """
    excluded = (resolve_filesystem(exclude)[1].rstrip("/") + "/",) if exclude else ()
    listed = [_list_files(pattern, excluded) for pattern in patterns]
    common = len(posixpath.commonprefix([root.rstrip("/").split("/") for root, _ in listed]))
    unique = {file.path: file for _, found in listed for file in found}.values()
    named = (replace(file, name=file.name or "/".join(file.path.split("/")[common:])) for file in unique)
    files = sorted(named, key=lambda file: (natural_key(file.name), file.name))
    if images := sum(map(_is_image, files)):
        if images < len(files):
            raise DataError("--data: got both images and tables; score them in separate runs")
        size = min(_UNIT_IMAGES, max(16, math.ceil(images / _UNITS)))
        units = [WorkUnit(x := tuple(files[i : i + size]), "images", len(x)) for i in range(0, images, size)]
    else:
        with ThreadPoolExecutor(16) as pool:
            units = list(chain.from_iterable(pool.map(lambda file: _split_file(file, len(files)), files)))
    if not units:
        raise DataError(f"--data: {format_names(file.name for file in files)}: no rows")
    is_counted = all(unit.rows is not None for unit in units)
    weights = [(unit.rows or 0) if is_counted else unit.weight for unit in units]
    digest = hashlib.sha256()
    for unit in units:
        digest.update(json.dumps([unit.first_row, [(x.name, x.size, x.version) for x in unit.files]]).encode())
    indexed = tuple(replace(unit, index=i, weight=weights[i]) for i, unit in enumerate(units))
    return Dataset(indexed, sum(weights) if is_counted else None, images > 0, len(files) > 1, digest.hexdigest())


def _get_suffix(file: DataFile) -> str:
    return PurePosixPath(file.path).suffix.lower()


def _is_image(file: DataFile) -> bool:
    return _get_suffix(file) not in formats.FORMATS and _get_suffix(file) in import_pillow().registered_extensions()


def _to_file(filesystem: Any, info: Mapping[str, Any], path: str, name: str = "") -> DataFile:
    if name == "-":
        with filesystem.open(path, "rb") as stream:
            return DataFile(filesystem, path, name, info["size"], hashlib.file_digest(stream, "sha256").hexdigest())
    version = next((str(info[key]).strip('"') for key in _VERSION_KEYS if info.get(key)), "")
    return DataFile(filesystem, path, name, info["size"] or 0, version)


def _list_files(pattern: str, excluded: tuple[str, ...], **options: bool) -> tuple[str, list[DataFile]]:
    """Return the folder that a pattern starts in, and its files: the images if there are any, else the tables."""
    if pattern == "-":
        copy = tempfile.NamedTemporaryFile()  # noqa: SIM115
        atexit.register(copy.close)
        shutil.copyfileobj(sys.stdin.buffer, copy)
        copy.flush()
        filesystem, path = resolve_filesystem(copy.name)
        return "", [_to_file(filesystem, filesystem.info(path), path, "-")]
    filesystem, path = resolve_filesystem(pattern, "a path", **options)
    try:
        with storage_errors(pattern):
            filesystem.invalidate_cache()
            is_glob = glob.has_magic(path) and ("://" in pattern or not filesystem.exists(path))
            if not is_glob and (info := filesystem.info(path))["type"] == "file":
                return posixpath.dirname(path), [_to_file(filesystem, info, path)]
            found = filesystem.glob(path, detail=True) if is_glob else {path: {"type": "directory"}}
            root = path
            while is_glob and glob.has_magic(root):
                root = posixpath.dirname(root)
            for folder in [name for name, info in found.items() if info["type"] == "directory"]:
                found |= {} if "**" in path else filesystem.find(folder, withdirs=True, detail=True)
    except StorageError as error:
        if type(error.__cause__).__name__ == "NoCredentialsError" and not options:  # the bucket may be public
            return _list_files(pattern, excluded, anon=True)
        if isinstance(error.__cause__, FileNotFoundError):
            raise DataError(str(error)) from error
        raise
    files, others = [], []
    for name, info in found.items():
        if "/." in name[len(root) :] or f"{name}/".startswith(excluded) or name.endswith(_IGNORED):
            continue
        if (info := filesystem.info(name) if info.get("islink") and filesystem.isfile(name) else info)[
            "type"
        ] == "file":
            files.append(_to_file(filesystem, info, name))
        elif info["type"] != "directory":
            others.append(name)  # such as a link to a folder
        elif "file" in filesystem.protocol and not os.access(name, os.R_OK | os.X_OK):  # fsspec lists it as empty
            raise StorageError(f"{name}: the folder cannot be read; check its permissions")
    tables = (x for x in files if "/_" not in x.path[len(root) :] and (is_glob or _get_suffix(x) in formats.FORMATS))
    if not (chosen := list(filter(_is_image, files)) or list(tables)):
        raise DataError(f"--data: {pattern}: no images or data files match; check the path")
    if skipped := sorted({*others, *(file.path for file in files)} - {file.path for file in chosen}):
        kind = "images" if _is_image(chosen[0]) else "data files"
        note(f"{pattern}: reading the {kind}, and skipping {format_names(name[len(root) + 1 :] for name in skipped)}")
    return root, chosen


def _split_file(file: DataFile, files: int) -> list[WorkUnit]:
    """Split one of `files` table files into units, whose weights are in bytes."""
    if reason := formats.UNSUPPORTED.get(_get_suffix(file)):
        raise DataError(f"{file.name}: {reason}")
    whole = WorkUnit((file,), formats.FORMATS.get(_get_suffix(file)), weight=file.size)
    if whole.format not in (None, "parquet", "npy"):
        return [whole] if file.size else []
    with storage_errors(file.name), file.filesystem.open(file.path, "rb") as stream:
        whole = replace(whole, format=whole.format or formats.detect_binary_format(stream.read(8)))
        if whole.format == "parquet":
            metadata = _open_parquet(stream, file.name).metadata
            total, groups = metadata.num_rows, [metadata.row_group(i).num_rows for i in range(metadata.num_row_groups)]
        elif whole.format == "npy" and (header := _read_npy_header(stream)):
            total, groups = header[0][0], []
        else:
            return [whole]
    target = max(1, min(_UNIT_ROWS, total * _UNIT_BYTES // file.size, max(256, total * files // _UNITS)))
    units: list[WorkUnit] = []
    first = rows = start = 0
    for i, count in enumerate(groups or [min(target, total - row) for row in range(0, total, target)], 1):
        rows += count
        if rows >= target or (rows and first + rows == total):
            weight = file.size * rows // total
            units.append(replace(whole, rows=rows, first_row=first, row_groups=tuple(range(start, i)), weight=weight))
            first, rows, start = first + rows, 0, i
    return units


def _open_parquet(stream: IO[bytes], name: str) -> Any:
    arrow, parquet = formats.import_pyarrow()
    try:
        return parquet.ParquetFile(stream, buffer_size=2**20, pre_buffer=False)
    except arrow.ArrowException as error:
        raise DataError(f"{name}: not Parquet: {error}") from error


def _read_parquet(stream: IO[bytes], unit: WorkUnit) -> Iterator[Chunk]:
    name, first = unit.files[0].name, unit.first_row
    file = _open_parquet(stream, name)
    size = sum(file.metadata.row_group(i).total_byte_size for i in unit.row_groups)
    rows = max(1, min(_CHUNK_ROWS, _CHUNK_BYTES * (unit.rows or 0) // max(1, size)))
    try:
        for batch in file.iter_batches(rows, list(unit.row_groups), use_threads=False):
            kept = [i for i, column in enumerate(batch.schema.names) if not column.startswith("__index_level_")]
            yield Chunk(name, np.arange(first, first := first + len(batch)), batch.select(kept))
    except formats.import_pyarrow()[0].ArrowException as error:
        raise DataError(f"{name}: not valid Parquet after row {first}: {error}") from error


def _read_npy_header(stream: IO[bytes]) -> tuple[tuple[int, ...], np.dtype[Any]] | None:
    """Return the shape and the dtype if the rows can be read one by one."""
    stream.seek(0)
    try:
        np.lib.format.read_magic(stream)
        shape, is_fortran, dtype = np.lib.format.read_array_header_1_0(stream)
    except ValueError:
        return None
    return None if is_fortran or dtype.hasobject or not shape or 0 in shape[1:] else (shape, dtype)


def _read_npy(stream: IO[bytes], unit: WorkUnit) -> Iterator[Chunk]:
    header, file = _read_npy_header(stream), unit.files[0]
    if header is None or stream.tell() + math.prod(header[0]) * header[1].itemsize > file.size:
        raise DataError(f"{file.name}: not a valid .npy file: it is truncated")
    (_, *shape), dtype = header
    size, end = math.prod(shape) * dtype.itemsize, unit.first_row + (unit.rows or 0)
    stream.seek(unit.first_row * size, 1)
    for first in range(unit.first_row, end, step := max(1, _CHUNK_BYTES // size)):
        rows = np.arange(first, min(end, first + step))
        yield Chunk(file.name, rows, {"": np.frombuffer(stream.read(len(rows) * size), dtype).reshape(-1, *shape)})


def _to_chunk(name: str, columns: Mapping[str, NDArray[Any]]) -> Chunk:
    lengths = {len(column) if column.ndim else 0 for column in columns.values()}
    if len(lengths) != 1 or 0 in lengths:
        raise DataError(f"{name}: got arrays of {sorted(lengths)} rows, expected one positive number of rows")
    return Chunk(name, np.arange(lengths.pop()), columns)


def _read_text(lines: Iterator[str], unit: WorkUnit, decimal: str | None, is_text: TextColumns) -> Iterator[Chunk]:
    name, head = unit.files[0].name, list(islice(lines, 16))
    lines, text = chain(head, lines), "".join(head)
    if unit.format == "table" or (unit.format is None and not text.lstrip().startswith(("{", "["))):
        for block in read_table_blocks(lines, name, decimal, is_text, note, _CHUNK_CELLS):
            errors = [RowError(name, row, reason) for row, reason in block.malformed.items()]
            yield Chunk(name, np.array(block.rows, np.int64), block.columns, errors, block.decimal)
    elif formats.is_json_lines(text, unit.format) or (
        unit.format == "lines" and formats.is_json_lines(head[-1], "lines")
    ):
        numbered, keys = enumerate(line for line in lines if line.strip()), dict[str, None]()
        while batch := list(islice(numbered, max(1, 16 * _CHUNK_CELLS * len(head) // len(text)))):
            yield from _parse_json_lines(batch, name, is_text, keys)
    else:
        yield _to_chunk(name, formats.read_json("".join(lines), name, is_text))


def _parse_json_lines(
    lines: list[tuple[int, str]], name: str, is_text: TextColumns, keys: dict[str, None]
) -> Iterator[Chunk]:
    """Parse numbered lines, and isolate malformed ones by bisection. `keys` collects the keys seen so far."""
    try:
        values = [json.loads(line) for _, line in lines]
        if isinstance(values[0], dict):
            values[0] = keys | values[0]  # a key that a whole chunk lacks is still a column
        columns = formats.extract_arrays(values, name, is_text)
    except (ValueError, RecursionError, DataError) as error:
        if len(lines) == 1:
            yield Chunk(name, np.arange(0), {}, [RowError(name, lines[0][0], f"malformed JSON: {error}")])
        else:
            yield from _parse_json_lines(lines[: len(lines) // 2], name, is_text, keys)
            yield from _parse_json_lines(lines[len(lines) // 2 :], name, is_text, keys)
        return
    keys |= dict.fromkeys(filter(None, columns))
    yield Chunk(name, np.array([row for row, _ in lines], np.int64), columns)
