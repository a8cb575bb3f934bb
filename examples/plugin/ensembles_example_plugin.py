"""An example plug-in: the model format `Npz` and the combination rule `Midrange`."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Array, ModelBackend
from ensemble_runtime.combine.rules.base import Accumulator, ElementwiseRule, Shares
from ensemble_runtime.config import Datatype, Device, Member, TensorSpec
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.config.rules import RuleTraits


class LinearModel:
    """Computes x @ weights + bias from the arrays in an .npz file."""

    def __init__(self, path: Path) -> None:
        with np.load(path) as arrays:
            self.weights, self.bias = arrays["weights"], arrays["bias"]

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


class Midrange(ElementwiseRule):
    """The midpoint between the members' lowest and highest value."""

    traits = RuleTraits(needs_classes=True)  # probabilities are renormalised across the classes

    def accumulator(self, shares: Shares) -> Accumulator:
        """Reduce the values of all members, (members, rows, ...), once a row is complete."""
        return self.reduce_with(lambda values: (values.min(axis=0) + values.max(axis=0)) / 2)
