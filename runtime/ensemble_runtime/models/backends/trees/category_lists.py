"""Finds the columns of LightGBM's categories. Its file lists those of each pandas `category` column, but not whose."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from ensemble_runtime.config.model_description import FeatureUse, SampleColumn
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.trees.features import Feature

_Positions = tuple[int, ...]
"""The feature of each list."""
_Similarity = Callable[[set[object], set[object]], float]


@dataclass(frozen=True)
class CategoryLists:
    """The `pandas_categorical` of a model, and what its file records about the features."""

    names: Sequence[str]
    lists: Sequence[Sequence[Any]]
    """In the order of their columns."""
    infos: Sequence[str]
    """For each feature its range `[min:max]`, its categorical codes `a:b:c`, or `none` if it is unused."""
    declared: Collection[int]
    """The categorical features. An ordered `category` column is not among them, but an integer one may be."""

    @cached_property
    def default(self) -> _Positions | None:
        """The only positions that the file allows, among its categorical features if possible; None if it has none."""
        everything = range(len(self.infos))
        categorical = [i for i in everything if i in self.declared or self.infos[i][0] not in "[n"]
        numbers = range(len(self.lists))
        for candidates in (categorical, everything):
            earliest = self._place_greedily(candidates, numbers)
            latest = self._place_greedily(candidates[::-1], numbers[::-1])[::-1]
            if earliest == latest and -1 not in earliest:
                return earliest
        return None

    def guess_features(self) -> list[Feature]:
        """Return the features as the file alone shows them. Without a `default`, none has categories."""
        return self._build_features(self.default or ())

    def match_sample(self, sample: Sequence[SampleColumn]) -> list[Feature]:
        """Return the features, with each list at the column whose values resemble it most.

        Raises:
            ModelInvalidError: The columns cannot be identified.
        """
        values = {column.name: list(filter(None, column.values)) for column in sample}
        return self._match(values, lambda own, listed: len(own & listed) / max(1, len(own | listed)))

    def match_listed(self, categories: Mapping[str, Sequence[str]]) -> list[Feature]:
        """Like `match_sample`, for a member's `categories`, which count only if they equal a list."""
        return self._match(categories, lambda own, listed: float(own == listed))

    def _match(self, values: Mapping[str, Sequence[str]], similarity: _Similarity) -> list[Feature]:
        columns = find_columns([name for name in self.names if name], values)
        lists = [set(map(_normalize, own)) for own in self.lists]
        scores = {}
        for feature, name in enumerate(self.names):
            if name in columns:
                own = set(map(_normalize, values[columns[name]]))
                scores[feature] = [similarity(own, listed) for listed in lists]
        best = self._find_best_positions(scores) if scores else []
        positions = best[0] if len(best) == 1 else self.default
        if positions is None:
            raise ModelInvalidError(
                "the file does not show which features its `pandas_categorical` lists belong to; pass `ensemblectl "
                "init` --data with rows that have these categories, or list them in the member's `categories`"
            )
        return self._build_features(positions)

    def _find_best_positions(self, scores: Mapping[int, Sequence[float]]) -> list[_Positions]:
        """Return the positions with the highest total score, or two of them if there is a tie."""
        # By dynamic programming: best[n] holds the score and the positions of the first n lists.
        best: dict[int, tuple[float, list[_Positions]]] = {0: (0.0, [()])}
        for feature in range(len(self.infos)):
            for number in sorted(best, reverse=True):
                if number == len(self.lists) or not self._can_hold(feature, number):
                    continue
                score = best[number][0] + (scores[feature][number] if feature in scores else 0)
                extended = [(*positions, feature) for positions in best[number][1]]
                rival_score, rivals = best.get(number + 1, (-1.0, []))
                if score >= rival_score:
                    best[number + 1] = score, ([*rivals, *extended][:2] if score == rival_score else extended)
        return best.get(len(self.lists), (0.0, []))[1]

    def _place_greedily(self, features: Sequence[int], numbers: Sequence[int]) -> _Positions:
        remaining = iter(features)
        return tuple(next((i for i in remaining if self._can_hold(i, number)), -1) for number in numbers)

    def _can_hold(self, feature: int, number: int) -> bool:
        info = self.infos[feature]
        codes = [] if info == "none" else map(float, info.strip("[]").split(":"))
        return all(code.is_integer() and -1 <= code < len(self.lists[number]) for code in codes)

    def _build_features(self, positions: _Positions) -> list[Feature]:
        features = [Feature(name) for name in self.names]
        needs_listing = positions != self.default
        for i, categories in zip(positions, self.lists, strict=False):
            features[i] = Feature(self.names[i], FeatureUse.CODE, categories, needs_listing=needs_listing)
        return features


def _normalize(value: object) -> object:
    """Return a key that is equal for all spellings of a number or a Boolean."""
    text = str(value).strip()
    with suppress(ValueError):
        number = float({"true": "1", "false": "0"}.get(text.lower(), text))
        if number == number:
            return number
    return text
