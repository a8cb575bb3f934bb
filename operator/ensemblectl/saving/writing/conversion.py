"""Converts each model of a project within a limit on CPU time. One that has no format with engines gets no member."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import partial

from ensemblectl.saving.errors import UnconvertedError
from ensemblectl.saving.formats.stored import StoredMember, UnsuitableError
from ensemblectl.saving.reading.definition import Kind, Model
from ensemblectl.saving.running.prober import call_with_limit

MODEL_CPU_SECONDS = 60.0
_SECONDS_PER_WEIGHT = 5e-7
"""A large model gets further time, because writing and running it takes that."""


def convert_models(models: Sequence[Model], store: Callable[[int], StoredMember]) -> list[StoredMember]:
    """Return the file of each model. `store` writes one by its position, or raises `UnsuitableError`.

    The first model of each architecture comes before all others, because its folds would fail alike.

    Raises:
        UnconvertedError: Some models must run as they are, which changes the tensors of the others.
    """
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for index, model in enumerate(models):
        groups[_describe_architecture(model)].append(index)

    stored: dict[int, StoredMember] = {}
    causes: dict[str, str] = {}
    for indices in groups.values():
        first = indices[0]
        try:
            stored[first] = _convert_model(models[first], partial(store, first))
        except UnsuitableError as error:
            causes |= {models[index].name: str(error) for index in indices}
    if causes:
        raise UnconvertedError(causes)

    for index, model in enumerate(models):
        try:
            stored[index] = stored.get(index) or _convert_model(model, partial(store, index))
        except UnsuitableError as error:
            causes[model.name] = str(error)
    if causes:
        raise UnconvertedError(causes)
    return [stored[index] for index in range(len(models))]


def _convert_model(model: Model, store: Callable[[], StoredMember]) -> StoredMember:
    weights = sum(map(math.prod, _list_weight_shapes(model)))
    seconds = MODEL_CPU_SECONDS + _SECONDS_PER_WEIGHT * weights
    try:
        return call_with_limit(store, seconds)
    except TimeoutError:
        raise UnsuitableError(f"its conversion was stopped after {seconds:.0f} s of CPU time") from None


def _list_weight_shapes(model: Model) -> list[tuple[int, ...]]:
    if model.kind is Kind.TORCH:
        return [tuple(weight.shape) for weight in model.original.parameters()]
    return [tuple(weight.shape) for weight in model.original.weights] if model.kind is Kind.KERAS else []


def _describe_architecture(model: Model) -> Hashable:
    if not model.is_network:  # two pipelines may have nothing in common, and none is slow to convert
        return model.name
    layers = model.original.modules() if model.kind is Kind.TORCH else model.original._flatten_layers()
    return *(type(layer).__name__ for layer in layers), *_list_weight_shapes(model)
