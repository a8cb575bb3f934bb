"""An example plug-in: the model format `Npz`, the engine `linear.cpu.pruned` and the combination rule `Midrange`."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.plugins import (
    Accumulator,
    Array,
    Datatype,
    Device,
    ElementwiseRule,
    Engine,
    Member,
    Model,
    ModelBackend,
    ModelTarget,
    RuleTraits,
    Shares,
    Signature,
    TensorSignature,
    TensorSpec,
    UnsupportedBatchError,
)


class LinearModel:
    """Computes x @ weights + bias from the arrays in an .npz file."""

    framework = "linear"  # engines named linear.cpu.* are tried on this model

    def __init__(self, path: Path) -> None:
        with np.load(path) as arrays:
            self.weights = arrays["weights"]
            self.bias = arrays["bias"]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Return one array for each output, with the batch on the first axis."""
        return [(inputs[0] @ self.weights + self.bias).astype(np.float32)]


class NpzBackend(ModelBackend):
    """Linear models saved by `numpy.savez(path, weights=..., bias=...)`."""

    def read_signature(self, path: Path) -> Signature:
        """Return the model's inputs and outputs; -1 is the batch axis."""
        features, targets = LinearModel(path).weights.shape
        x = TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, features))
        y = TensorSignature(name="y", datatype=Datatype.FP32, shape=(-1, targets))
        return Signature(format=self.name, inputs=(x,), outputs=(y,))

    def load(
        self, member: Member, path: Path, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], device: Device
    ) -> LinearModel:
        """Load the model. It runs on the CPU, whatever the device."""
        return LinearModel(path)


class PrunedModel:
    """A linear model without the features whose weights are all zero."""

    def __init__(self, reference: LinearModel) -> None:
        self.features = np.flatnonzero(reference.weights.any(axis=1))
        self.weights = reference.weights[self.features]
        self.bias = reference.bias

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Return what the reference model returns."""
        rows = inputs[0]
        if not np.isfinite(rows).all():  # NaN times zero is NaN, so a pruned feature would matter
            raise UnsupportedBatchError("the rows hold NaN or infinity")
        return [(rows[:, self.features] @ self.weights + self.bias).astype(np.float32)]


class PruningEngine(Engine[ModelTarget, Model]):
    """Skips unused features, such as those that L1 regularization leaves. The runtime verifies and times it."""

    def applies(self, target: ModelTarget) -> bool:
        """Return whether the model has an unused feature."""
        return isinstance(target.model, LinearModel) and not target.model.weights.any(axis=1).all()

    def build(self, target: ModelTarget) -> PrunedModel:
        """Build the faster model, and leave the reference model as it is."""
        assert isinstance(target.model, LinearModel)
        return PrunedModel(target.model)


class Midrange(ElementwiseRule):
    """The midpoint between the members' lowest and highest value."""

    traits = RuleTraits(needs_classes=True)  # probabilities are renormalised across the classes

    def accumulator(self, shares: Shares) -> Accumulator:
        """Reduce the values of all members, (members, rows, ...), once a row is complete."""
        return self.reduce_with(lambda values: (values.min(axis=0) + values.max(axis=0)) / 2)
