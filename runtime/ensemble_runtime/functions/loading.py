"""Selects the variant of the transform Functions."""

from __future__ import annotations

from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.functions.batched import BatchedFunctions
from ensemble_runtime.functions.predict.transform import PredictFunction
from ensemble_runtime.functions.single_records import ItemFunctions
from ensemble_runtime.transforms.base import Transform, TransformContext


def load_functions(options: FunctionsOptions, context: TransformContext) -> Transform[FunctionsOptions]:
    """Return the transform for a saved ensemble."""
    if options.predict:
        return PredictFunction(options, context)
    return BatchedFunctions(options, context) if options.batched else ItemFunctions(options, context)
