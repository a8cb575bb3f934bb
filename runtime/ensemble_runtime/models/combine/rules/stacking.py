"""Stacking: a meta-model computes the result from the outputs of all members."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.config import Device, DeviceKind, Member, ModelSource, Predictions, Rule, RuntimeConfig
from ensemble_runtime.config.combining.rules import BUILTIN_TRAITS
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.checks import check_outputs, find_non_finite_rows, warm_up
from ensemble_runtime.models.backends.registry import read_signature
from ensemble_runtime.models.combine.rules.base import Array, PerRowRule, Shares
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.postprocess import softmax

_NAME = "stacking"


class Stacking(PerRowRule):
    """Runs `combination.model` on one CPU core. Its input is `stack_features`, and its output is the ensemble's."""

    traits = BUILTIN_TRAITS[Rule.STACKING]

    def __init__(self, config: RuntimeConfig, model: Path | None) -> None:
        super().__init__(config, model)
        source = config.combination.model
        assert source is not None and model is not None, "validated with the configuration"
        count = len(config.combined_members)
        features = config.combination.stacked_input(config.outputs, count)
        self._output = next(i for i, spec in enumerate(config.outputs) if not spec.is_derived)
        spec = config.outputs[self._output]
        self._predictions = config.combination.of(spec, config.outputs).predictions
        self._drops_negative_class = spec.shape == (2,) and _input_width(model, source) == count
        """scikit-learn's stacking takes only the positive class of each binary member."""
        if self._drops_negative_class:
            features = features.model_copy(update={"shape": (count,)})
        device = Device(
            name="combiner", kind=DeviceKind.CPU, type="cpu", memory_bytes=1, cores=tuple(os.sched_getaffinity(0))[:1]
        )
        # `predictions` describes the members' models; the stacking model returns probabilities.
        outputs = tuple(x.model_copy(update={"predictions": None}) for x in config.outputs)
        self._model = load_member(Member(name=_NAME, model=source), model, (features,), outputs, device)
        warm_up(_NAME, self._model, (features,), outputs, 1)

    def combine(self, outputs: Sequence[Array], shares: Shares) -> Sequence[Array]:
        members = outputs[self._output]
        features = stack_features(members, self._predictions)
        results = self._model.predict([features[:, 1::2].copy() if self._drops_negative_class else features])
        check_outputs(_NAME, results, self.config.outputs, members.shape[1])
        if find_non_finite_rows(results) is not None:
            raise ModelInvalidError(f"member '{_NAME}': returned NaN or infinity")
        return results


def _input_width(path: Path, source: ModelSource) -> int | None:
    """Return the last dimension of a model's first input, if its file declares one."""
    with contextlib.suppress(ModelInvalidError):  # loading reports an invalid file
        return next((x.shape[-1] for x in read_signature(path, source.format, source).inputs if x.shape), None)
    return None


def stack_features(members: Array, predictions: Predictions) -> Array:
    """Concatenate the members' values along the last axis.

    Args:
        members: The values of all members, (M, k, *shape).
        predictions: The kind of the values. Logits get a softmax per member, as in every rule.

    Returns:
        (k, *shape[:-1], M * shape[-1]), or (k, M) if shape is ().
    """
    if members.ndim == 2:
        return np.ascontiguousarray(members.T)
    values = softmax(members) if predictions is Predictions.LOGITS else members
    return np.concatenate(tuple(values), axis=-1)
