"""Loads the members of a fold as one model, whose outputs are those of all of them side by side.

It computes them in whichever way is quickest, batch size by batch size: one after the other, in one call of their
library, or by operators that do the work of all.
"""

from __future__ import annotations

import json
import logging
import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import (
    find_working_length,
    is_out_of_memory,
    random_rows,
    relative_difference,
    summarize_error,
)
from ensemble_runtime.backends.wrappers import PostprocessedFusedModel, strip_postprocessing
from ensemble_runtime.config import DeviceKind, ModelFormat, Precision, TensorSpec
from ensemble_runtime.engines.autotune import TuningCache, time_calls
from ensemble_runtime.engines.fusion.group import FusionGroup

logger = logging.getLogger(__name__)

_LENGTH = 32
_WAYS = "fold"
"""Among findings."""
_ALIKE = 1.02
"""Where a way takes at most so many times what another takes, it is as quick: one is kept from size to size."""


OpenWay = Callable[[], Model | None]
"""Opens a model that is all members of a fold, if there is one; raises whatever their library does."""

Choice = Sequence[Sequence[int]]
"""Sizes of batches, each with the place of the way to compute those up to it."""

MAX_SMALL_GROUP_BYTES = 2**26
"""Of the members' files: up to so many, cores may hold weights once for each way to compute them."""


class SequentialModel:
    """Models that compute one after the other."""

    def __init__(self, models: Sequence[Model]) -> None:
        """In the order of their outputs."""
        self._models = tuple(models)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`: the outputs of the first model, then those of the next."""
        return [answer for model in self._models for answer in model.predict(inputs)]


class BatchSizeRouter:
    """Models that answer alike, each for batches of the sizes that it is quickest at."""

    def __init__(self, models: Mapping[int, Model]) -> None:
        """By the largest batch that each is for."""
        self._sizes, self._models = sorted(models), [models[size] for size in sorted(models)]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        return self._models[min(bisect_left(self._sizes, len(inputs[0])), len(self._models) - 1)].predict(inputs)


def fuse_members(fold: FusionGroup, batch_size: int, findings: TuningCache | None = None) -> Model:
    """One model in place of several, for batches of up to a size.

    Args:
        fold: The members, loaded.
        batch_size: The largest.
        findings: What loading them has shown before.
    """
    findings, own = findings or TuningCache(), list(map(strip_postprocessing, fold.models))
    if any(model is not whole for model, whole in zip(own, fold.models, strict=True)):
        together = fuse_members(replace(fold, models=own), batch_size, findings)
        return PostprocessedFusedModel(together, fold.models, len(fold.outputs))
    if fold.members[0].prepare is not None:
        from ensemble_runtime.members.preprocess import PreprocessedModel  # here: most members do without

        behind = [model for model in fold.models if isinstance(model, PreprocessedModel)]
        if len(behind) == len(fold.models):
            plain = [member.model_copy(update={"prepare": None}) for member in fold.members]
            own = [model.model for model in behind]
            alone = replace(fold, members=plain, models=own, inputs=behind[0].given)
            return behind[0].before(fuse_members(alone, batch_size, findings))
    openers = [lambda: SequentialModel(fold.models), *in_one_call(fold)]
    if (known := findings[_WAYS]) is not None:
        try:
            return _again(json.loads(str(known)), openers)
        except Exception as error:  # e.g. for lack of memory, where there was enough before
            logger.info("a fold is tried anew: %s", summarize_error(error))
    ways = _open(fold, openers, tuning_batch_sizes(batch_size))
    chosen: Choice = [(batch_size, 0)]
    if len(ways) > 1:
        light = fold.file_bytes <= MAX_SMALL_GROUP_BYTES
        chosen = (_quickest if light else _never_slower)(_seconds(ways, fold.inputs, tuning_batch_sizes(batch_size)))
    findings[_WAYS] = json.dumps(chosen)
    return _by_size(chosen, ways)


def _again(chosen: Choice, openers: Sequence[OpenWay]) -> Model:
    """The ways that were chosen before, without a trial."""
    ways = {way: openers[way]() for _, way in chosen}
    return _by_size(chosen, {way: model for way, model in ways.items() if model is not None})


def _open(fold: FusionGroup, openers: Sequence[OpenWay], sizes: Sequence[int]) -> dict[int, Model]:
    """By their places, the ways that give the answers of the first: the members one after the other."""
    first, tolerance = openers[0](), _tolerance(fold.members[0].precision)
    assert first is not None
    ways = {0: first}
    for place, open_way in enumerate(openers[1:], 1):
        try:
            way = open_way()
            if way is not None and _answers_alike(first, way, fold.inputs, sizes, tolerance):
                ways[place] = way
        except Exception as error:  # whatever the libraries raise; the members themselves have been warmed up
            if is_out_of_memory(error):
                raise
            logger.info("a way to compute a fold is left out: %s", summarize_error(error))
    return ways


def in_one_call(fold: FusionGroup) -> list[OpenWay]:
    """What has the members' library compute them all, where none of them is more than a model of that library.

    Args:
        fold: Of members without `prepare`.
    """
    # Imported here: a process with members in ONNX never imports torch, and the other way round.
    if fold.members[0].model.format is ModelFormat.ONNX:
        from ensemble_runtime.engines.fusion import onnx_engines

        return [partial(make, fold) for make in (onnx_engines.with_common_operators, onnx_engines.in_one_session)]
    from ensemble_runtime.engines.fusion import torch_engines

    ways: list[OpenWay] = [
        partial(torch_engines.in_one_module, fold),
        partial(torch_engines.with_common_operators, fold),
    ]
    if fold.device.kind is DeviceKind.GPU:  # there the first is taken that is no slower than its members
        return ways[::-1]
    return [*ways, *torch_engines.in_onnx_runtime(fold)]


def tuning_batch_sizes(batch_size: int) -> list[int]:
    """The batch sizes that ways are compared at."""
    return sorted({1, min(8, batch_size), batch_size})


def _tolerance(precision: Precision) -> float:
    return 1e-3 if precision.full else 5e-2


def _made_up(model: Model, inputs: Sequence[TensorSpec], sizes: Sequence[int]) -> Iterator[tuple[int, list[Array]]]:
    random, length = np.random.default_rng(0), find_working_length(model, inputs, _LENGTH)
    for size in sizes:
        yield size, [random_rows(spec, size, length, random) for spec in inputs]


def _answers_alike(
    apart: Model, together: Model, inputs: Sequence[TensorSpec], sizes: Sequence[int], tolerance: float
) -> bool:
    """Whether one call for all gives the answers of the members."""
    for _, batch in _made_up(apart, inputs, sizes):
        expected = [answer.copy() for answer in apart.predict(batch)]
        if (gap := relative_difference(expected, together.predict(batch))) > tolerance:
            logger.info("a way to compute a fold is left out: its answers differ by %.2g", gap)
            return False
    return True


def _seconds(
    ways: Mapping[int, Model], inputs: Sequence[TensorSpec], sizes: Sequence[int]
) -> dict[int, dict[int, float]]:
    """What a batch takes each way, by its size."""
    found = {}
    for size, batch in _made_up(ways[0], inputs, sizes):
        each = time_calls([partial(way.predict, batch) for way in ways.values()])
        found[size] = dict(zip(ways, each, strict=True))
        logger.info("fold, %d rows: %s ms", size, ", ".join(f"{1e3 * seconds:.3g}" for seconds in each))
    return found


def _quickest(seconds: Mapping[int, Mapping[int, float]]) -> Choice:
    """The way that is quickest at all sizes, or for each size its own."""
    chosen: list[tuple[int, int]] = []
    for size, each in seconds.items():
        if not chosen or each[chosen[-1][1]] > _ALIKE * min(each.values()):
            chosen.append((size, min(each, key=each.__getitem__)))
        else:
            chosen.append((size, chosen[-1][1]))
    return chosen


def _never_slower(seconds: Mapping[int, Mapping[int, float]]) -> Choice:
    """One way for all sizes: the first unless another takes no longer at any of them."""
    ways = next(iter(seconds.values()))
    able = [way for way in ways if all(each[way] <= _ALIKE * each[0] for each in seconds.values())]
    return [(max(seconds), min(able, key=lambda way: math.prod(each[way] for each in seconds.values())))]


def _by_size(chosen: Choice, ways: Mapping[int, Model]) -> Model:
    models = {size: ways[way] for size, way in chosen}
    return next(iter(models.values())) if len({way for _, way in chosen}) == 1 else BatchSizeRouter(models)
