"""Turns items into the rows that the members see, by running the transforms in a runtime subprocess."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.commands.messages.split import ChainRequest, ItemBatch, SplitRequest
from ensemble_runtime.commands.table import SPLIT
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import storage_errors
from ensemblectl.clients.gateway.files import FileValue, holds_files, name_file, read_file, to_object_array
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.data.listing import DataFile
from ensemblectl.util.messages import progress

Arrays = Mapping[str, NDArray[Any]]

_ROWS_PER_ITEM = 4
_BATCH_ITEMS = 1024
_BATCH_CHARACTERS = 2**24
_UNPINNED = "0" * 64
"""Stands in for a model's digest; no model is loaded."""


@dataclass(frozen=True)
class ItemRows:
    """Rows of `spec.inputs`."""

    inputs: Arrays
    """Rows that differ in shape are an array of arrays."""
    items: NDArray[np.intp]
    """The position of each row's item."""


def split_items(spec: EnsembleSpec, items: Arrays, *, max_bytes: int) -> ItemRows:
    """Return a few rows of each item, for the first items whose rows have about `max_bytes` in all.

    Args:
        spec: An ensemble with transforms.
        items: Validated inputs of its request signature.

    Raises:
        EnsembleError: A transform cannot be loaded or fails, or an item is invalid.
    """
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
        return run_split(write_items(spec, items, Path(folder), max_bytes=max_bytes))


def write_items(
    spec: EnsembleSpec, items: Arrays, folder: Path, *, max_bytes: int, rows_per_item: int = _ROWS_PER_ITEM
) -> SplitRequest:
    """Write items into a folder, and return the request that splits them; see `split_items`."""
    if has_side_effects(spec):
        raise DataError(
            "--data: the saved functions have side effects, so only a server may run a record; omit the flag"
        )
    count = max(1, max_bytes // spec.row_bytes) if all(tensor.fixed for tensor in spec.inputs) else None
    items = {name: values[:count] for name, values in items.items()}
    accepts_files = {tensor.name for tensor in spec.request_signature.inputs if tensor.media_types}
    with storage_errors("the temporary folder (TMPDIR)"):
        batches = tuple(_write_batches(items, accepts_files, folder))
    return SplitRequest(
        **dict(describe_chain(spec)),
        batches=batches,
        rows_per_item=rows_per_item,
        max_bytes=max_bytes,
        folder=folder,
    )


def count_items(batch: ItemBatch) -> int:
    """Return the size of a batch that `write_items` has written."""
    return 1 if batch.files else len(np.load(next(iter(batch.arrays.values())), mmap_mode="r"))


def describe_chain(spec: EnsembleSpec) -> ChainRequest:
    """Return what a runtime command needs in order to load an ensemble's transforms."""
    return ChainRequest(
        transforms=spec.transforms or (),
        inputs=spec.inputs,
        outputs=spec.outputs,
        members=tuple(to_runtime_member(member, member.digest or _UNPINNED) for member in spec.members),
        combination=spec.combination,
    )


def run_split(request: SplitRequest) -> ItemRows:
    """Return the rows of the items that `write_items` has written."""
    with progress() as bar:
        bar.add_task("transforming", total=None, detail="")
        written = list(run_runtime_command(SPLIT, request))
        inputs = {name: _read_rows([rows.arrays[name] for rows in written]) for name in written[0].arrays}
    return ItemRows(inputs, np.array([item for rows in written for item in rows.items], np.intp))


def _write_batches(items: Arrays, accepts_files: set[str], folder: Path) -> Iterator[ItemBatch]:
    total = len(next(iter(items.values())))
    file_inputs = [name for name, values in items.items() if name in accepts_files and holds_files(values)]
    are_single = bool(file_inputs) or any(map(is_ragged, items.values()))
    size = 1 if are_single else _count_batch_items(items)
    for start in range(0, total, size):
        arrays = {}
        files = {}
        for index, (name, values) in enumerate(items.items()):
            path = folder / f"items-{start}-{index}.npy"
            if name in file_inputs:
                files[name] = _locate_file(values[start], path)
            else:
                np.save(path, _to_plain_array(values[start : start + size]), allow_pickle=False)
                arrays[name] = path
        label = name_file(items[file_inputs[0]][start], start) if file_inputs else "--data"
        yield ItemBatch(arrays=arrays, files=files, name=label)


def _count_batch_items(items: Arrays) -> int:
    """Return the size of a batch. In its file, every text is padded to the longest."""
    item_length = 1
    for values in items.values():
        if values.dtype == object:
            item_length += values[:1].size * max(len(str(text)) for text in values.flat)
    return max(1, min(_BATCH_ITEMS, _BATCH_CHARACTERS // item_length))


def _locate_file(file: FileValue, copy: Path) -> Path:
    """Return the path of a local file, or else that of a copy."""
    if isinstance(file, DataFile) and "file" in file.filesystem.protocol:
        return Path(file.path)
    copy.write_bytes(read_file(file))
    return copy


def _to_plain_array(values: NDArray[Any]) -> NDArray[Any]:
    """Return a batch as the server passes it to a transform: texts are UTF-8."""
    if is_ragged(values):
        values = np.stack(list(values))
    if values.dtype.kind not in "OU":
        return values
    texts = [text if isinstance(text, bytes) else str(text).encode() for text in values.ravel().tolist()]
    return np.array(texts, np.bytes_).reshape(values.shape)


def _read_rows(paths: Sequence[Path]) -> NDArray[Any]:
    batches = [np.load(path, allow_pickle=False) for path in paths]
    batches = [np.char.decode(batch) if batch.dtype.kind == "S" else batch for batch in batches]
    if len({batch.shape[1:] for batch in batches}) == 1:
        return np.concatenate(batches)
    return to_object_array(row for batch in batches for row in batch)
