"""Reads which of a predictor's models the served one needs, their stack levels, and their weights in its result."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.integrations.autogluon.predictors import get_temperature, is_calibrated, remove_calibration

_BAG_CLASSES = ("BaggedEnsembleModel", "StackerEnsembleModel")


@dataclass(frozen=True)
class Bag:
    """One model of the predictor, whose prediction is the mean of its folds'."""

    name: str
    model: Any
    folds: Mapping[str, Any]
    """By name. A model that cannot be divided is its own only fold."""
    level: int
    weight: float
    """Its share of the result; 0 if only higher levels use it."""


@dataclass(frozen=True)
class ModelGraph:
    """A model, and everything that it needs."""

    bags: list[Bag]
    """From the lowest level."""
    stack_columns: Mapping[str, list[str]]
    """For each model that a higher level uses, the names that its predictions have there."""
    top: Any
    """The served model, without its calibration."""
    temperature: float | None
    offsets: list[float] | None

    def list_stacked(self, level: int) -> list[Bag]:
        """Return the models of a level whose predictions are features of higher levels."""
        return [bag for bag in self.bags if bag.level == level and bag.name in self.stack_columns]


def read_graph(trainer: Any, name: str) -> ModelGraph:
    """Load the model `name` and the models below it."""
    top = trainer.load_model(name)
    temperature = get_temperature(top)
    has_offsets = temperature is None and top.conformalize is not None
    offsets = [float(offset) for offset in top.conformalize] if has_offsets else None
    remove_calibration(top)

    weights = {name: 1.0}
    if type(top).__name__ == "WeightedEnsembleModel":
        # After a refit, the names of the columns differ from those of the models.
        names = top.stack_column_prefix_to_model_map
        weights = {names[prefix]: float(weight) for prefix, weight in top._get_model_weights().items() if weight}

    bags: dict[str, Bag] = {}
    stack_columns: dict[str, list[str]] = {}

    def visit(own: str) -> Bag:
        if own not in bags:
            model = top if own == name else trainer.load_model(own)
            bases = list_stack_columns(model)
            stack_columns.update(bases)
            level = 1 + max((visit(base).level for base in bases), default=0)
            bags[own] = Bag(own, model, _load_folds(model), level, weights.get(own, 0.0))
        return bags[own]

    for own in weights:
        visit(own)
    return ModelGraph(sorted(bags.values(), key=lambda bag: bag.level), stack_columns, top, temperature, offsets)


def list_stack_columns(model: Any) -> dict[str, list[str]]:
    """Return the models whose predictions a model takes, each with the names of its columns."""
    prefixes = getattr(model, "stack_column_prefix_lst", None) or ()
    columns = {}
    for position, prefix in enumerate(prefixes):
        first = position * model.num_pred_cols_per_model
        own = model.stack_columns[first : first + model.num_pred_cols_per_model]
        columns[model.stack_column_prefix_to_model_map[prefix]] = own
    return columns


def _load_folds(model: Any) -> dict[str, Any]:
    if type(model).__name__ not in _BAG_CLASSES or is_calibrated(model):
        return {model.name: model}
    children = [model.load_child(child) for child in model.models]
    return {f"{model.name}/{child.name}": child for child in children}
