"""`verify --write`: stores a few items with their rows, outputs and results, so that replicas check the transforms."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.requests import RowBatch, StoredRequest
from ensemble_runtime.checks.results import decode_texts
from ensemble_runtime.checks.samples import Samples, read_samples, write_samples
from ensemble_runtime.commands.messages.split import ItemBatch, SplitRows
from ensemble_runtime.commands.table import SPLIT
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.config.transforms.spec import is_batched
from ensemble_runtime.errors import EnsembleError
from ensemblectl.checking.verify.members import request_members
from ensemblectl.checking.verify.rows import Arrays
from ensemblectl.checking.verify.stored.steps import replay_transforms
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.data.item_rows import write_items
from ensemblectl.util.messages import note

_BATCHED_ITEMS = 32
_SINGLE_ITEMS = 4
_MAX_ITEM_ROWS = 256
_MAX_REQUEST_BYTES = 24 * 2**20


def record_requests(spec: EnsembleSpec, server: ServedModel, items: Arrays) -> Samples | None:
    """Return samples that hold only the first items, or log why there are none.

    Args:
        spec: The ensemble with its transforms.
        server: The same without them. Its precision does not matter, because the results follow from its outputs.
        items: Validated inputs of the request signature.
    """
    try:
        with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
            return _record(spec, server, items, Path(folder))
    except EnsembleError as error:  # the members and the rule can still be checked
        note(f"replicas will not check the transforms: {error}")
        return None


def _record(spec: EnsembleSpec, server: ServedModel, items: Arrays, folder: Path) -> Samples | None:
    requests = _limit_size(_collect_requests(spec, server, items, folder), _MAX_REQUEST_BYTES)
    if not requests:
        _note_size()
        return None
    file = folder / "samples.npz"
    write_samples(file, Samples({}, (), requests=requests))
    mismatches = replay_transforms(spec, file, records_results=True)
    if mismatches:
        note(
            f"replicas will not check the transforms, because {mismatches[0].step} cannot be replayed "
            f"({mismatches[0].cause}); it may be random, or its rows may be too many or depend on the outputs"
        )
        return None
    recorded = read_samples(file)
    if recorded.provenance.clock.results:
        note("the transforms read the clock, so a replica whose transforms differ will only log a warning")
    return recorded


def _note_size() -> None:
    note("replicas will not check the transforms, because the first item is too large to store with all its rows")


def _limit_size(requests: Iterator[StoredRequest], max_bytes: int) -> list[StoredRequest]:
    kept = []
    for request in requests:
        max_bytes -= request.size
        if max_bytes < 0:
            break
        kept.append(request)
    return kept


def _collect_requests(spec: EnsembleSpec, server: ServedModel, items: Arrays, folder: Path) -> Iterator[StoredRequest]:
    """Yield requests without results."""
    row_bytes = sum(tensor.row_bytes for tensor in (*spec.inputs, *spec.outputs) if tensor.fixed)
    max_rows = min(_MAX_ITEM_ROWS, _MAX_REQUEST_BYTES // max(row_bytes, 1))
    if not max_rows:
        return
    are_batched = is_batched(spec.transforms or ())
    count = min(max_rows, _BATCHED_ITEMS if are_batched else _SINGLE_ITEMS)
    items = {name: values[:count] for name, values in items.items()}
    split = write_items(spec, items, folder, max_bytes=_MAX_REQUEST_BYTES, rows_per_item=max_rows)
    split = split.model_copy(update={"max_bytes": 2 * _MAX_REQUEST_BYTES})  # an item that is cut off is then too large
    written = list(run_runtime_command(SPLIT, split))

    first_item = 0
    for batch in split.batches:
        for request in _read_requests(batch, are_batched=are_batched):
            batches = [_predict_rows(spec, server, rows) for rows in written if rows.items[0] == first_item]
            if batches:
                yield replace(request, batches=batches)
            first_item += request.items


def _read_requests(batch: ItemBatch, *, are_batched: bool) -> Iterator[StoredRequest]:
    inputs = {name: np.load(path, allow_pickle=False) for name, path in batch.arrays.items()}
    for name, path in batch.files.items():
        inputs[name] = np.fromfile(path, np.uint8)[np.newaxis]
    whole = StoredRequest(inputs, {})
    if are_batched:
        yield whole
        return
    for item in range(whole.items):
        yield StoredRequest({name: values[item : item + 1] for name, values in inputs.items()}, {})


def _predict_rows(spec: EnsembleSpec, server: ServedModel, rows: SplitRows) -> RowBatch:
    inputs = {name: np.load(path, allow_pickle=False) for name, path in rows.arrays.items()}
    outputs = request_members(server, {name: decode_texts(values) for name, values in inputs.items()})
    needs_members = any(transform.parse_options().names_members for transform in spec.transforms or ())
    if not needs_members:
        outputs = {name: values for name, values in outputs.items() if not is_member_output(name)}
    return RowBatch(inputs, outputs)
