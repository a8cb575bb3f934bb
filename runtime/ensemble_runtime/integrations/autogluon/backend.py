"""The format `AutoGluon`: one fold of a predictor. It takes the generated features, and then the stacked inputs."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import Datatype, Device, Member, TensorSpec
from ensemble_runtime.config.model_description import LastOperator, Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.files import has_magic, read_content, read_header
from ensemble_runtime.models.backends.base import Array, Model, ModelBackend
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.models.backends.trees.model import Estimator, Forest, TabularModel, Transform, identity
from ensemble_runtime.models.devices.binding import thread_count

_MIN_PROBABILITY = 1e-7
"""AutoGluon raises smaller probabilities to this value if the predictor's metric takes their logarithm."""


class AutoGluonBackend(ModelBackend):
    """Loads a fold as a tabular model, so that the tree engines apply to it."""

    def detect(self, path: Path) -> bool:
        return has_magic(path)

    def read_signature(self, path: Path) -> Signature:
        header = read_header(path)
        features = TensorSignature(name="features", datatype=Datatype.FP64, shape=(-1, header.input_width))
        name = "probabilities" if header.is_classifier else "prediction"
        output = TensorSignature(name=name, datatype=Datatype.FP32, shape=(-1, header.output_width))
        return Signature(format=self.name, inputs=(features,), outputs=(output,), is_pickled=True)

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        estimator = load_fold(path, thread_count(device), allow_pickle=member.model.allow_pickle)
        return TabularModel(estimator, member, inputs, outputs)

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        """Return a constant: all folds of a level can run in turn in one process, which saves handovers."""
        return [b"autogluon"]


@dataclass(frozen=True)
class _Classes:
    """Converts the probabilities of a model to those of the predictor."""

    positions: list[int] = field(hash=False)
    """The position of each of the model's classes among the predictor's, which include those too rare to train on."""
    count: int
    is_clipped: bool

    def __call__(self, values: Array) -> Array:
        """Return (rows, count) for one column per class of the model, or for the positive class alone."""
        values = values.reshape(len(values), -1)
        if len(self.positions) == 2:
            values = self._complete_binary(values[:, -1])
        elif self.is_clipped and values.min() < _MIN_PROBABILITY:
            values = np.maximum(values, _MIN_PROBABILITY)
            values = values / values.sum(axis=1, keepdims=True)
        probabilities = np.zeros((len(values), self.count), np.float32)
        probabilities[:, self.positions] = values
        return probabilities

    def _complete_binary(self, positive: Array) -> Array:
        if self.is_clipped:
            positive = positive.clip(_MIN_PROBABILITY, 1 - _MIN_PROBABILITY)
        both = np.empty((len(positive), 2), np.float32)
        both[:, 1] = positive
        both[:, 0] = 1 - both[:, 1]
        return both


@dataclass(frozen=True)
class _FoldLink:
    """Maps a forest's scores to the fold's output. It is equal for the folds of a model, so that they can be merged."""

    link: Transform
    finish: Transform

    def __call__(self, scores: Array) -> Array:
        return self.finish(self.link(scores))


def load_fold(path: Path, threads: int, *, allow_pickle: bool) -> Estimator:
    """Load a fold's file.

    Raises:
        ModelInvalidError: The file is not a fold, needs the opt-in, or needs other versions.
        ImportError: A library is not installed.
    """
    from ensemble_runtime.integrations.autogluon.encoders import Encoder
    from ensemble_runtime.integrations.autogluon.predictors import LOADERS

    header = read_header(path)
    if not header.output_width:
        raise ModelInvalidError("holds a feature generator, which belongs in `transforms`; expected a fold")
    content: Mapping[str, Any] = read_content(path, allow_pickle=allow_pickle)
    model = LOADERS[content["kind"]](content["model"], threads)
    finish: Transform = _Classes(**content["classes"]) if header.is_classifier else identity

    def read_forest() -> Forest:
        assert model.read_forest is not None
        forest = model.read_forest()
        link = forest.link
        return forest if link is None else replace(forest, link=_FoldLink(link, finish))

    return Estimator(
        features=[Feature("")] * header.input_width,
        predict=lambda matrix: finish(model.predict(matrix)),
        operator=LastOperator.CLASSIFIER if header.is_classifier else LastOperator.REGRESSOR,
        transform=identity if content["encoder"] is None else Encoder(content["encoder"]).encode,
        transform_key=hashlib.sha256(pickle.dumps(content["encoder"])).digest(),
        read_forest=read_forest if model.read_forest else None,
    )
