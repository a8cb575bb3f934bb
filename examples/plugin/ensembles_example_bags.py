"""The runtime's part of the integration `LinearBag`: a transform that standardizes the rows for the members.

A bag stands for what a library saves. It is a JSON file with the `mean` and the `scale` of each feature, and with
`models`, each of which has `weights` and a `bias`.
"""

import json

import numpy as np

from ensemble_runtime.plugins import BatchTransform, ItemSignature, Tensors, TransformContext, TransformOptions


class LinearBagOptions(TransformOptions):
    """Declares the transform and its file."""

    type_name = "LinearBag"
    implementation = "ensembles_example_bags:Standardize"
    required_files = ("bag",)

    @property
    def is_batched(self) -> bool:
        return True

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """Clients send and receive the same tensors as the members."""
        return parts


class Standardize(BatchTransform[LinearBagOptions]):
    """Applies the bag's scaler once for all members."""

    def __init__(self, options: LinearBagOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        bag = json.loads(context.files["bag"].read_text())
        self.mean = np.array(bag["mean"], np.float32)
        self.scale = np.array(bag["scale"], np.float32)

    def preprocess(self, inputs: Tensors) -> Tensors:
        return {"x": (inputs["x"] - self.mean) / self.scale}
