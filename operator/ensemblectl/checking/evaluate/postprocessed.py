"""Computes the results of a saved ensemble with other members or weights, through its `postprocess`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.messages.split import SplitRequest
from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.config.transforms.spec import is_batched
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.evaluate.cascade_fitting import ItemCascadeFitter, ScoredItems
from ensemblectl.checking.evaluate.commands import MEMBER_ROWS
from ensemblectl.checking.tuning.configurations import MemberOption
from ensemblectl.checking.tuning.item_results import ItemCombiner

_BATCH_WORK = 10**7
_RECORD_WORK = 10**5
"""A call of the function counts as combining so many values, which limits the subsets and weights that are tried."""


class PostprocessedResults:
    """The members' outputs for the rows of some items, with the function that turns them into one result."""

    def __init__(
        self, request: SplitRequest, result: str, texts: Sequence[str], cache: Path, *, keeps_others: bool
    ) -> None:
        """A result of text is returned as its index in `texts`. With `keeps_others`, a cascade must keep them all."""
        self._request = request
        self._values = []
        with np.load(request.folder / MEMBER_ROWS, allow_pickle=False) as file:
            row_items = file["items"]
            for spec in request.outputs:
                names = [format_member_output(spec.name, member.name) for member in request.members]
                self._values.append(np.stack([file[name] for name in names]).astype(spec.numpy))
        self._combiner = ItemCombiner(request, row_items, cache)
        evaluated = next(spec for spec in self._combiner.outputs if spec.name == result)
        others = [spec for spec in self._combiner.outputs if spec is not evaluated]
        self._combiner.outputs = (evaluated, *others) if keeps_others else (evaluated,)
        self._texts = texts
        self._indices = {text.encode(): index for index, text in enumerate(texts)}
        self.combination = request.combination
        self.items = np.unique(row_items)
        """The items that are scored."""

    @property
    def work(self) -> int:
        """The cost of `compute`; see `find_frontier`."""
        if is_batched(self._request.transforms):
            return _BATCH_WORK * len(self._request.batches)
        return _RECORD_WORK * len(self.items)

    def compute(self, weights: Mapping[int, float], rule: str | None = None) -> Array:
        """Return each item's result for the members with these indices and weights."""
        combination = self.combination.model_copy(update={"rule": rule or self.combination.rule})
        selection = np.ix_(np.fromiter(weights, np.intp), self._combiner.list_rows(self.items))
        values = [array[selection] for array in self._values]
        combined = combine_outputs(self._request.outputs, combination, list(weights.values()), values)
        return self.encode_texts(self._combiner.postprocess(self.items, combined)[0])

    def get_member_outputs(self, member: int) -> list[Array]:
        """Return a member's outputs for all rows."""
        return [array[member] for array in self._values]

    def search_cascades(
        self, members: Sequence[MemberOption], result: TensorSpec, truth: Array | None, lowest: float
    ) -> ItemCascadeFitter:
        """Return a fitter whose first output is the evaluated `result`; see `CascadeFitter`."""
        request = self._request
        config = RuntimeConfig.model_construct(  # type: ignore[call-arg]
            members=request.members, outputs=request.outputs, combination=request.combination
        )
        if self._texts and truth is not None:  # the fitter gets the texts, and not their indices
            result = self._combiner.outputs[0]
            truth = np.array(self._texts)[truth]
        return ItemCascadeFitter(config, members, truth, lowest, ScoredItems(self._combiner, self.items, result))

    def encode_texts(self, results: Array) -> Array:
        """Return the evaluated result, with indices in the place of any texts."""
        if not self._indices:
            return results
        indices = [self._indices.setdefault(text, len(self._indices)) for text in results.ravel().tolist()]
        return np.reshape(indices, results.shape)
