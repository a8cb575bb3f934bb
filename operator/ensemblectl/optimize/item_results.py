"""Computes the results of whole items from the members' stored outputs, for the rule Transform."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.item_split import ItemBatch, SplitRequest
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.errors import DataError
from ensemble_runtime.evaluation.agreement import Outputs
from ensemble_runtime.evaluation.metrics import Array
from ensemble_runtime.transforms.base import Tensors, slice_rows, take_row
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.transforms.sampling import read_items


class ItemCombiner:
    """Runs the transforms on items, with stored outputs in the place of the members."""

    def __init__(self, request: SplitRequest, row_items: Array, cache: Path) -> None:
        """`request` has made the rows, and `row_items` has the item of each, in ascending order."""
        self._request = request
        self._row_items = row_items
        self._chain = load_chain(request, fetch_transform_files(request, cache))
        self._batch_starts = np.cumsum([0, *map(_count_items, request.batches)])
        self.outputs = tuple(spec for spec in self._chain.signature.outputs if not spec.on_request)
        """The specs of the results."""

    def list_rows(self, items: Array) -> Array:
        """Return all rows of some items, in ascending order."""
        return np.flatnonzero(np.isin(self._row_items, items))

    def combine(self, items: Array, members: Sequence[Outputs]) -> Outputs:
        """Return the results of some items in their order, given each member's outputs for their `list_rows`.

        Raises:
            EnsembleError: A transform fails, or the results differ in shape.
        """
        stored = {}
        for member, outputs in zip(self._request.members, members, strict=True):
            for spec, values in zip(self._request.outputs, outputs, strict=True):
                stored[format_member_output(spec.name, member.name)] = values
        results = list(self._compute_results(np.sort(items), _Replay(stored)))
        positions = np.argsort(np.argsort(items))
        return [_join_results(spec.name, results)[positions] for spec in self.outputs]

    def _compute_results(self, items: Array, replay: _Replay) -> Iterator[Tensors]:
        chain = self._chain
        batches = np.searchsorted(self._batch_starts, items, side="right") - 1
        for batch in np.unique(batches):
            inputs = read_items(self._request.batches[batch], chain.signature.inputs)
            chosen = items[batches == batch] - self._batch_starts[batch]
            if chain.is_batched:
                steps = chain.list_step_inputs({name: values[chosen] for name, values in inputs.items()})
                yield chain.postprocess(replay.predict(steps[-1]), steps)
                continue
            for item in chosen:
                result = chain.run(take_row(inputs, item), replay.predict)
                yield {name: values[np.newaxis] for name, values in result.items()}


class _Replay:
    """Returns stored outputs in the order in which the transforms have made their rows."""

    def __init__(self, outputs: Tensors) -> None:
        self._outputs = outputs
        self._position = 0

    def predict(self, inputs: Tensors, member: str | None = None) -> Tensors:
        start = self._position
        self._position += count_rows(inputs)
        if member is not None or self._position > count_rows(self._outputs):
            raise DataError("cannot optimize a transform whose rows depend on the outputs; set `precision` by hand")
        # A function may change its arguments in place.
        return {name: values.copy() for name, values in slice_rows(self._outputs, start, self._position).items()}


def _count_items(batch: ItemBatch) -> int:
    return 1 if batch.files else len(np.load(next(iter(batch.arrays.values())), mmap_mode="r"))


def _join_results(name: str, results: Sequence[Tensors]) -> Array:
    if len({result[name].shape[1:] for result in results}) > 1:
        raise DataError(f"cannot compare result '{name}', whose shape differs between items; set `precision` by hand")
    joined: Array = np.concatenate([result[name] for result in results])
    return joined.astype(np.bytes_) if joined.dtype == object else joined
