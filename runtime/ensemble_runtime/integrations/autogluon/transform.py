"""Runs the feature generator of an AutoGluon predictor, once for each batch."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.fast_features import FastFeatures
from ensemble_runtime.integrations.autogluon.features import FeatureGenerator
from ensemble_runtime.integrations.autogluon.files import read_content
from ensemble_runtime.integrations.autogluon.options import AutoGluonOptions
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.transforms.base import BatchTransform, InvalidItemError, Tensors, TransformContext

logger = logging.getLogger(__name__)


def select_generator(reference: FeatureGenerator, inputs: Sequence[TensorSpec]) -> FastFeatures | FeatureGenerator:
    """Return the fast path if it reproduces the predictor's generator, and otherwise that generator."""
    try:
        return FastFeatures(reference, inputs)
    except Exception as error:  # another version of AutoGluon may lack an attribute, or reject a probe
        logger.info("AutoGluon's feature generator runs for every batch: %s", summarize_error(error))
        return reference


class AutoGluonTransform(BatchTransform[AutoGluonOptions]):
    """Maps the typed columns of a request to the matrix of features."""

    def __init__(self, options: AutoGluonOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        content = read_content(context.files["generator"], allow_pickle=True)  # the manifest is invalid without it
        if "generator" not in content:
            raise ModelInvalidError("`files.generator`: got a fold, expected the predictor's feature generator")
        reference = FeatureGenerator(content, options.inputs)
        (self._features,) = context.parts.inputs
        if self._features.shape != (reference.width,):
            raise ModelInvalidError(
                f"input '{self._features.name}': got shape {list(self._features.shape)}, expected "
                f"[{reference.width}] from the feature generator; run `ensemblectl init` again"
            )
        self._generator = select_generator(reference, options.inputs)

    def preprocess(self, inputs: Tensors) -> Tensors:
        """See `BatchTransform.preprocess`."""
        try:
            features = self._generator.generate([inputs[spec.name] for spec in self.options.inputs])
        except (ValueError, TypeError, OverflowError) as error:  # pandas cannot cast a value to its dtype of training
            raise InvalidItemError(
                f"AutoGluon's feature generator rejects the rows: {summarize_error(error)}"
            ) from error
        return {self._features.name: features}
