"""`ensemble-runtime split`: runs the transforms up to the members, for commands that examine the members' rows."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.messages.split import ItemBatch, SplitRequest, SplitRows
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.transforms.base import InvalidItemError, Tensors, take_row
from ensemble_runtime.programs.transforms.chain import Chain, count_rows, unpad_texts
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain


def write_rows(request: SplitRequest, cache: Path) -> Iterator[SplitRows]:
    """Write the rows of the first items, in their order.

    Raises:
        EnsembleError: A transform cannot be loaded or fails, or an item is invalid.
    """
    total_bytes = 0
    chain = load_chain(request, fetch_transform_files(request, cache))
    for index, (rows, items) in enumerate(_split_batches(chain, request)):
        paths = {name: request.folder / f"rows-{index}-{i}.npy" for i, name in enumerate(rows)}
        for name, values in rows.items():
            np.save(paths[name], values, allow_pickle=False)
            total_bytes += values.nbytes
        yield SplitRows(arrays=paths, items=tuple(items))
        if total_bytes >= request.max_bytes:
            break


def _split_batches(chain: Chain, request: SplitRequest) -> Iterator[tuple[Tensors, Sequence[int]]]:
    """Yield batches of rows, with the index of each row's item."""
    first_item = 0
    for batch in request.batches:
        inputs = read_items(batch, chain.signature.inputs)
        count = count_rows(inputs)
        try:
            if chain.is_batched:
                yield chain.preprocess(inputs), range(first_item, first_item + count)
            else:
                for item in range(count):
                    for row in _sample_rows(chain, take_row(inputs, item), request.rows_per_item):
                        yield {name: values[np.newaxis] for name, values in row.items()}, [first_item + item]
        except InvalidItemError as error:
            raise DataError(f"{batch.name}: {error}") from error
        first_item += count


def read_items(batch: ItemBatch, specs: Sequence[ItemSpec]) -> Tensors:
    """Return a batch as the first transform receives it."""
    arrays = {name: np.load(path, allow_pickle=False) for name, path in batch.arrays.items()}
    files = {name: np.fromfile(path, np.uint8)[np.newaxis] for name, path in batch.files.items()}
    return unpad_texts(arrays | files, specs)


def _sample_rows(chain: Chain, item: Tensors, limit: int) -> Iterator[Tensors]:
    """Yield evenly spaced rows of an item, since its first ones may all be background."""
    run = chain.start(item)
    position = 0
    kept = 0
    while kept < limit and run.has_rows():
        (row,) = run.take_rows(1)
        if position % math.ceil(run.expected_rows / limit) == 0:
            kept += 1
            yield row.inputs
        position += 1
