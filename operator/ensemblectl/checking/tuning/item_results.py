"""Computes the results of whole items from the stored outputs of their rows."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.messages.split import ItemBatch, SplitRequest
from ensemble_runtime.commands.split import read_items
from ensemble_runtime.config import Combination, Predictions, Rule, RuntimeConfig
from ensemble_runtime.config.transforms.base import ItemSpec, format_member_output
from ensemble_runtime.config.transforms.spec import has_postprocess
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemble_runtime.programs.functions.pickled.member import select_rows
from ensemble_runtime.programs.functions.separate.single_records import ItemFunctions
from ensemble_runtime.programs.transforms.base import Tensors, slice_rows, take_row
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.validation import conform_tensors
from ensemblectl.data.item_rows import count_items


class ItemReader:
    """Reads any of the items that `write_items` has written."""

    def __init__(self, batches: Sequence[ItemBatch], specs: Sequence[ItemSpec]) -> None:
        self._batches = batches
        self._specs = specs
        self._starts = np.cumsum([0, *map(count_items, batches)])
        self.count = int(self._starts[-1])

    def read_batches(self, items: Array) -> Iterator[tuple[Tensors, Array, Array]]:
        """Yield the inputs of each batch that has some of the items, with those items and their positions in it."""
        batches = np.searchsorted(self._starts, items, side="right") - 1
        for batch in np.unique(batches):
            own_items = items[batches == batch]
            yield read_items(self._batches[batch], self._specs), own_items, own_items - self._starts[batch]


class ItemCombiner:
    """Runs the transforms on items, with stored outputs in the place of the members."""

    def __init__(self, request: SplitRequest, row_items: Array, cache: Path) -> None:
        """`request` has made the rows, and `row_items` has the item of each, in ascending order."""
        self._request = request
        self._row_items = row_items
        self._chain = load_chain(request, fetch_transform_files(request, cache))
        self._reader = ItemReader(request.batches, self._chain.signature.inputs)
        self._row_counts = np.bincount(row_items, minlength=self._reader.count)
        self._skips_preprocessing = has_postprocess(request) and len(request.transforms) == 1
        self.outputs = tuple(spec for spec in self._chain.signature.outputs if not spec.on_request)
        """The specs of the results."""
        if has_postprocess(request):
            self.outputs = tuple(map(declare_decision, self.outputs))

    def list_rows(self, items: Array) -> Array:
        """Return all rows of some items, in ascending order."""
        return np.flatnonzero(np.isin(self._row_items, items))

    def combine(self, items: Array, members: Sequence[Outputs]) -> Outputs:
        """Return the results of some items in their order, given each member's outputs for their `list_rows`.

        Results that differ in shape are an array of arrays.

        Raises:
            EnsembleError: A transform fails.
        """
        stored = {}
        for member, outputs in zip(self._request.members, members, strict=True):
            for spec, values in zip(self._request.outputs, outputs, strict=True):
                stored[format_member_output(spec.name, member.name)] = values
        return self._replay(items, stored)

    def postprocess(self, items: Array, combined: Outputs) -> Outputs:
        """Like `combine`, given the rule's outputs."""
        specs = self._request.outputs
        return self._replay(items, {spec.name: values for spec, values in zip(specs, combined, strict=True)})

    def _replay(self, items: Array, stored: Tensors) -> Outputs:
        results = list(self._compute_results(np.sort(items), _Replay(stored)))
        return arrange_results(items, results, self.outputs)

    def _compute_results(self, items: Array, replay: _Replay) -> Iterator[Tensors]:
        chain = self._chain
        for inputs, own_items, chosen in self._reader.read_batches(items):
            if self._skips_preprocessing:
                yield from self._merge_rows(select_rows(inputs, chosen), self._row_counts[own_items], replay)
                continue
            if chain.is_batched:
                steps = chain.list_step_inputs({name: values[chosen] for name, values in inputs.items()})
                yield chain.postprocess(replay.predict(steps[-1]), steps)
                continue
            for item in chosen:
                result = chain.run(take_row(inputs, item), replay.predict)
                yield {name: values[np.newaxis] for name, values in result.items()}

    def _merge_rows(self, inputs: Tensors, row_counts: Array, replay: _Replay) -> Iterator[Tensors]:
        """Call only `postprocess`, because a search would otherwise decode each photo hundreds of times."""
        transform = self._chain.transforms[0]
        if not isinstance(transform, ItemFunctions):
            yield self._chain.postprocess(replay.take_rows(len(row_counts)), [inputs])
            return
        for item, count in enumerate(row_counts):
            results = transform.merge_rows(slice_rows(inputs, item, 1), replay.take_rows(count))
            yield conform_tensors("Functions", results, self._chain.signature.outputs, 1)


class _Replay:
    """Returns stored outputs in the order in which the transforms have made their rows."""

    def __init__(self, outputs: Tensors) -> None:
        self._outputs = outputs
        self._position = 0

    def predict(self, inputs: Tensors, member: str | None = None) -> Tensors:
        count = count_rows(inputs)
        if member is not None or self._position + count > count_rows(self._outputs):
            raise DataError("cannot optimize a transform whose rows depend on the outputs; set `precision` by hand")
        return self.take_rows(count)

    def take_rows(self, count: int) -> Tensors:
        start = self._position
        self._position += count
        # A function may change its arguments in place.
        return {name: values.copy() for name, values in slice_rows(self._outputs, start, count).items()}


def declare_results(config: RuntimeConfig, outputs: Sequence[ItemSpec]) -> RuntimeConfig:
    """Return an ensemble with the results of items as its outputs. Its rule implies nothing about them."""
    combination = Combination(predictions=Predictions.VALUES)
    return config.model_copy(update={"outputs": tuple(outputs), "combination": combination})


def declare_decision(spec: ItemSpec) -> ItemSpec:
    """Have integers compared as classes. Within a tolerance, class 500 would agree with class 501."""
    return spec.model_copy(update={"rule": Rule.HARD_VOTE}) if spec.labels and spec.kind is None else spec


def arrange_results(items: Array, results: Sequence[Tensors], outputs: Sequence[ItemSpec]) -> Outputs:
    """Return the outputs of some items in their order, given batches of their results in ascending order."""
    positions = np.argsort(np.argsort(items))
    return [_join_results(spec.name, results)[positions] for spec in outputs]


def _join_results(name: str, results: Sequence[Tensors]) -> Array:
    batches = [result[name] for result in results]
    batches = [batch.astype(np.bytes_) if batch.dtype == object else batch for batch in batches]
    if len({batch.shape[1:] for batch in batches}) > 1:
        return np.fromiter(itertools.chain.from_iterable(batches), object)
    return np.concatenate(batches)
