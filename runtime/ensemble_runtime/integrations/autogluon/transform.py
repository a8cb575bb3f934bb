"""Runs the feature generator of an AutoGluon predictor, once for each batch."""

from __future__ import annotations

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.features import FeatureGenerator
from ensemble_runtime.integrations.autogluon.files import read_content
from ensemble_runtime.integrations.autogluon.options import AutoGluonOptions
from ensemble_runtime.transforms.base import BatchTransform, InvalidItemError, Tensors, TransformContext


class AutoGluonTransform(BatchTransform[AutoGluonOptions]):
    """Maps the typed columns of a request to the matrix of features."""

    def __init__(self, options: AutoGluonOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        content = read_content(context.files["generator"], allow_pickle=True)  # the manifest is invalid without it
        if "generator" not in content:
            raise ModelInvalidError("`files.generator`: got a fold, expected the predictor's feature generator")
        self._generator = FeatureGenerator(content, options.inputs)
        (self._features,) = context.parts.inputs
        if self._features.shape != (self._generator.width,):
            raise ModelInvalidError(
                f"input '{self._features.name}': got shape {list(self._features.shape)}, expected "
                f"[{self._generator.width}] from the feature generator; run `ensemblectl init` again"
            )

    def preprocess(self, inputs: Tensors) -> Tensors:
        """See `BatchTransform.preprocess`."""
        try:
            features = self._generator.generate([inputs[spec.name] for spec in self.options.inputs])
        except (ValueError, TypeError, OverflowError) as error:  # pandas cannot cast a value to its dtype of training
            raise InvalidItemError(
                f"AutoGluon's feature generator rejects the rows: {summarize_error(error)}"
            ) from error
        return {self._features.name: features}
