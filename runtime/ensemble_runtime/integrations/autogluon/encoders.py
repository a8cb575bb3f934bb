"""Encodes the shared features as one fold's own preprocessing does, with a few NumPy calls in place of pandas."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy.special import ndtri

from ensemble_runtime.models.backends.base import Array

_QUANTILE_BOUND = 1e-7
"""scikit-learn's `QuantileTransformer` treats values this close to the first or last quantile as equal to it."""
_MAX_DEVIATION = float(-ndtri(_QUANTILE_BOUND - np.spacing(1)))


@dataclass(frozen=True)
class NumericColumns:
    """Numeric features that pass the same steps. Each array has one entry for each of them."""

    sources: Array
    """Their positions among the features."""
    targets: Array
    """Their positions in the encoded matrix."""
    dtype: str = "float64"
    """The precision in which the fold computes the steps."""
    fill: Array | None = None
    """The replacements of NaN."""
    mean: Array | None = None
    scale: Array | None = None
    quantiles: Array | None = None
    """(features, levels): the quantiles that are mapped to those of a normal distribution."""
    levels: Array | None = None

    def encode(self, features: Array) -> Array:
        """Return the encoded columns, (rows, len(targets))."""
        values = features.take(self.sources, axis=1).astype(self.dtype, copy=False)
        if self.fill is not None:
            np.copyto(values, self.fill, where=np.isnan(values))
        if self.mean is not None:
            values -= self.mean
            values /= self.scale
        if self.quantiles is not None and self.levels is not None:
            return _map_to_normal(values, self.quantiles, self.levels)
        return values


def _map_to_normal(values: Array, quantiles: Array, levels: Array) -> Array:
    ranks = np.empty_like(values)
    mirrored_levels = -levels[::-1]
    for i, column_quantiles in enumerate(quantiles):
        # Interpolating in both directions gives a repeated quantile the middle of its levels.
        upward = np.interp(values[:, i], column_quantiles, levels)
        downward = np.interp(-values[:, i], -column_quantiles[::-1], mirrored_levels)
        ranks[:, i] = 0.5 * (upward - downward)
    ranks[values + _QUANTILE_BOUND > quantiles[:, -1]] = 1
    ranks[values - _QUANTILE_BOUND < quantiles[:, 0]] = 0
    deviations: Array = ndtri(ranks.astype(np.float64)).clip(-_MAX_DEVIATION, _MAX_DEVIATION)
    return deviations


@dataclass(frozen=True)
class CategoricalColumns:
    """Lookup tables for all categorical features, which hold what the fold's own code returns for each category.

    A code maps to a variant, and a variant to a value in each of the feature's columns. Rare categories share a
    variant, which keeps the tables of one-hot encodings and embeddings small.
    """

    sources: Array
    """For each feature, its position among all features."""
    counts: Array
    """For each feature, its number of categories. That is also the code of a missing value."""
    variant_starts: Array
    """For each feature, where its codes begin in `variants`."""
    variants: Array
    targets: Array
    """For each encoded column, its position in the encoded matrix."""
    owners: Array
    """For each encoded column, its feature's position in `sources`."""
    value_starts: Array
    """For each encoded column, where its variants begin in `values`."""
    values: Array

    def encode(self, features: Array) -> Array:
        """Return the encoded columns, (rows, len(targets))."""
        codes = features.take(self.sources, axis=1)
        is_known = (codes >= 0) & (codes < self.counts)
        codes = np.where(is_known, codes, self.counts).astype(np.intp)
        variants = self.variants.take(codes + self.variant_starts)
        values: Array = self.values.take(variants.take(self.owners, axis=1) + self.value_starts)
        return values


class Encoder:
    """Maps the features, (rows, features), to the matrix that a fold's trees or layers read."""

    def __init__(self, fields: Mapping[str, Any]) -> None:
        """`fields` is the result of `fast_paths.describe_encoder`."""
        self._parts: list[NumericColumns | CategoricalColumns] = [NumericColumns(**part) for part in fields["numeric"]]
        if fields["categorical"] is not None:
            self._parts.append(CategoricalColumns(**fields["categorical"]))
        self._width = sum(len(part.targets) for part in self._parts)
        self._dtype = fields["dtype"]
        self._is_zero_missing = fields["is_zero_missing"]

    def encode(self, features: Array) -> Array:
        """Return the encoded matrix."""
        matrix = np.empty((len(features), self._width), self._dtype)
        for part in self._parts:
            matrix[:, part.targets] = part.encode(features)
        if self._is_zero_missing:
            matrix[matrix == 0] = np.nan
        return matrix
