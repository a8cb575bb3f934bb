"""Converts the models of a project within a time limit. One that has no format with engines gets no member."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import partial

from ensemblectl.saving.errors import UnconvertedError
from ensemblectl.saving.formats.stored import StoredMember, UnsuitableError
from ensemblectl.saving.reading.definition import Kind, Model
from ensemblectl.saving.running.prober import call_with_limit

ARCHITECTURE_SECONDS = 20.0
"""For all models of one architecture together."""
_MODEL_SECONDS = 1.0
_SECONDS_PER_WEIGHT = 5e-7
"""Each model gets further time, because writing and running it takes that."""


def convert_models(models: Sequence[Model], store: Callable[[int], StoredMember]) -> list[StoredMember]:
    """Return the file of each model. `store` writes one by its position, or raises `UnsuitableError`.

    The first model of each architecture comes before all others, because its folds would fail alike.

    Raises:
        UnconvertedError: Some models must run as they are, which changes the tensors of the others.
    """
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for index, model in enumerate(models):
        groups[_describe_architecture(model)].append(index)
    limits = {key: _compute_limit([models[index] for index in indices]) for key, indices in groups.items()}
    remaining = dict(limits)

    stored: dict[int, StoredMember] = {}
    for part in (slice(1), slice(1, None)):
        causes: dict[str, str] = {}
        for key, indices in groups.items():
            started = time.monotonic()
            try:
                stored |= _convert_group(indices[part], store, remaining[key])
            except (TimeoutError, UnsuitableError) as error:
                is_late = time.monotonic() - started >= remaining[key]
                cause = f"its conversion was stopped after {limits[key]:.0f} s" if is_late else str(error)
                causes |= dict.fromkeys((models[index].name for index in indices), cause)
            remaining[key] -= time.monotonic() - started
        if causes:
            raise UnconvertedError(causes)
    return [stored[index] for index in range(len(models))]


def _convert_group(
    indices: Sequence[int], store: Callable[[int], StoredMember], seconds: float
) -> dict[int, StoredMember]:
    deadline = time.monotonic() + seconds
    stored = {}
    for index in indices:
        if time.monotonic() >= deadline:
            raise TimeoutError
        stored[index] = call_with_limit(partial(store, index), deadline - time.monotonic())
    return stored


def _list_weight_shapes(model: Model) -> list[tuple[int, ...]]:
    if model.kind is Kind.TORCH:
        return [tuple(weight.shape) for weight in model.original.parameters()]
    return [tuple(weight.shape) for weight in model.original.weights] if model.kind is Kind.KERAS else []


def _describe_architecture(model: Model) -> Hashable:
    if not model.is_network:  # two pipelines may have nothing in common, and none is slow to convert
        return model.name
    layers = model.original.modules() if model.kind is Kind.TORCH else model.original._flatten_layers()
    return *(type(layer).__name__ for layer in layers), *_list_weight_shapes(model)


def _compute_limit(models: Sequence[Model]) -> float:
    weights = sum(math.prod(shape) for model in models for shape in _list_weight_shapes(model))
    return ARCHITECTURE_SECONDS + _MODEL_SECONDS * (len(models) - 1) + _SECONDS_PER_WEIGHT * weights
