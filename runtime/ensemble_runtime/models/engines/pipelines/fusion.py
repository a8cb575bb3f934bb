"""The fusion engine for pipelines whose steps are equal, because they were fitted alike on the same data."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import DeviceKind
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.trees.model import TabularModel
from ensemble_runtime.models.engines.base import Engine
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.pipelines.engine import CompiledPipeline, find_compiled_pipeline


class SharedStepsEngine(Engine[FusionGroup, Model]):
    """Runs equal steps once, and then each member's final estimator."""

    max_time_ratio = None  # it only omits work

    def applies(self, target: FusionGroup) -> bool:
        pipelines = [model for model in target.models if find_compiled_pipeline(model) is not None]
        return len(pipelines) > 1 and target.device.kind is DeviceKind.CPU

    def build(self, target: FusionGroup) -> Model | None:
        by_steps: dict[Hashable, list[int]] = {}
        for member, model in enumerate(target.models):
            by_steps.setdefault(_describe_steps(model) or member, []).append(member)
        if len(by_steps) == len(target.models):
            return None
        return _FusedModel(target.models, list(by_steps.values()))


def _describe_steps(model: Model) -> Hashable:
    """Return a key that is equal only for models whose final estimators get the same input, or None."""
    import joblib

    pipeline = find_compiled_pipeline(model)
    if pipeline is None or not isinstance(model, TabularModel):
        return None
    try:
        return model.table.describe_encoding(), joblib.hash(pipeline.transformers)
    except Exception:  # the user's code cannot be pickled by name, because each member has its own modules
        return None


class _SharedSteps:
    """Returns the outputs of some members with equal steps."""

    def __init__(self, models: Sequence[Any]) -> None:
        from ensemble_runtime.models.engines.pipelines.reader import TableReader  # it imports pandas

        self._models: Sequence[TabularModel] = models
        self._pipelines: list[CompiledPipeline] = [model.frame_predictor for model in models]
        self._reader = TableReader(models[0].table.share([model.table for model in models]))

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return list(self._reader.map_tables(self._predict_table, inputs).swapaxes(0, 1))

    def _predict_table(self, table: Any) -> Array:
        """Return the outputs in the shape (rows, members, ...)."""
        features = self._pipelines[0].transform(table)
        outputs = []
        for model, pipeline in zip(self._models, self._pipelines, strict=True):
            predictions = pipeline.predict(_copy_features(features))  # an estimator may write to its input
            outputs.append(model.to_output(predictions, len(table)))
        return np.array(outputs).swapaxes(0, 1)


def _copy_features(features: Any) -> Any:
    """Return a copy with the same order in memory, on which the rounding of BLAS depends."""
    return features.copy("K") if isinstance(features, np.ndarray) else features.copy()


class _FusedModel:
    """Returns the outputs of all members of a group, in order."""

    def __init__(self, models: Sequence[Model], subgroups: Sequence[Sequence[int]]) -> None:
        self._parts: list[Model] = []
        for members in subgroups:
            sharing = [models[member] for member in members]
            self._parts.append(sharing[0] if len(sharing) == 1 else _SharedSteps(sharing))
        self._order = np.argsort(np.concatenate(subgroups)).tolist()

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        outputs: list[Array] = []
        for part in self._parts:
            outputs += part.predict(inputs)
        return [outputs[position] for position in self._order]
