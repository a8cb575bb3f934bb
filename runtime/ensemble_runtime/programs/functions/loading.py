"""Selects the variant of the transform Functions."""

from __future__ import annotations

from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.process.generators import (
    list_unseeded_generators,
    reseed_generators,
    watch_seeds,
)
from ensemble_runtime.programs.functions.process.time_zone import apply_time_zone
from ensemble_runtime.programs.functions.separate.batched import BatchedFunctions
from ensemble_runtime.programs.functions.separate.single_records import ItemFunctions
from ensemble_runtime.programs.transforms.base import Transform, TransformContext


def load_functions(options: FunctionsOptions, context: TransformContext) -> Transform[FunctionsOptions]:
    """Return the transform for a saved ensemble."""
    apply_time_zone(options.time_zone)
    watch_seeds()
    transform = _create_transform(options, context)
    reseed_generators(list_unseeded_generators())  # a pickle holds the state that they had during `save`
    return transform


def _create_transform(options: FunctionsOptions, context: TransformContext) -> Transform[FunctionsOptions]:
    if options.predict:
        return PredictFunction(options, context)
    return BatchedFunctions(options, context) if options.batched else ItemFunctions(options, context)
