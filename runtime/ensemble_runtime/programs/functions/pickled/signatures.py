"""Calls a function of the user as its signature asks: with a pydantic model for the record, and with `params`. Pure."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

PARAMS = "params"
"""The name of the argument that receives the `params` of an MLflow request."""


class AnnotatedFunction:
    """A function whose record is a pydantic model, or that requires `params`. `save` pickles it."""

    def __init__(self, function: Callable[..., Any], model: Any, *, requires_params: bool) -> None:
        """`model` is the class of each record, or None."""
        self.function = function
        self.model = model
        self.requires_params = requires_params
        self.__name__ = getattr(function, "__name__", type(function).__name__)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AnnotatedFunction) and other.function == self.function

    def __hash__(self) -> int:
        return hash(self.__name__)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        *others, records = arguments
        if self.model is not None and isinstance(records, list):
            records = list(map(self.model.model_validate, records))
        elif self.model is not None:
            records = self.model.model_validate(records)
        if self.requires_params:
            keywords.setdefault(PARAMS, None)
        return self.function(*others, records, **keywords)


def follow_annotations(function: Any, position: int = 0) -> Any:
    """Return a function that takes a plain record at this position. Most functions, and any other value, stay."""
    parameters = _list_parameters(function)
    if len(parameters) <= position:
        return function
    model = _find_model(function, parameters[position])
    further = parameters[position + 1 :]
    requires_params = any(each.name == PARAMS and each.default is each.empty for each in further)
    if model is None and not requires_params:
        return function
    return AnnotatedFunction(function, model, requires_params=requires_params)


def has_params(function: Any, position: int = 0) -> bool:
    """Return whether the user's function has the argument `params`, after the record at this position."""
    return any(parameter.name == PARAMS for parameter in _list_parameters(function)[position + 1 :])


def unwrap_function(function: Any) -> Any:
    """Return the user's own function within the adapters that `save` has put around it."""
    adapter = function.func if isinstance(function, partial) else type(function)
    if not getattr(adapter, "__module__", "").startswith("ensemble_runtime."):
        return function
    if isinstance(function, partial):
        return unwrap_function(function.args[0])
    return unwrap_function(function.function) if hasattr(function, "function") else function


def _list_parameters(function: Any) -> list[inspect.Parameter]:
    with suppress(TypeError, ValueError):  # it is not callable, or is compiled
        return list(inspect.signature(function).parameters.values())
    return []


def _find_model(function: Any, parameter: inspect.Parameter) -> Any:
    """Return the pydantic model of an annotation such as `Customer` or `list[Customer]`, or None."""
    annotation = parameter.annotation
    if isinstance(annotation, str):
        with suppress(Exception):  # an annotation may name anything, such as a class that only type checkers import
            annotation = inspect.signature(function, eval_str=True).parameters[parameter.name].annotation
    while typing.get_origin(annotation) in (list, typing.Annotated):
        annotation = typing.get_args(annotation)[0]
    is_model = isinstance(annotation, type) and hasattr(annotation, "model_validate")
    return annotation if is_model else None
