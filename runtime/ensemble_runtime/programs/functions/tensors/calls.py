"""Calls a model of any library with the result of its preprocessing function."""

from __future__ import annotations

from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Call, Form, Structure
from ensemble_runtime.programs.functions.structures import (
    find_form,
    flatten_arguments,
    flatten_output,
    mark_attributes,
    rebuild,
    to_array,
)
from ensemble_runtime.programs.transforms.base import Array

PREDICT_METHODS = ("predict_proba", "predict")
"""In the order of preference."""


def call_model(model: Any, call: Call, arguments: Any, *, keeps_objects: bool = False) -> tuple[Structure, list[Array]]:
    """Return the structure and the arrays of a model's output; see `flatten_output`."""
    converted = arguments if call.float_dtype is None else _convert_leaves(arguments, call)
    if call.is_torch:
        import torch

        with torch.set_grad_enabled(call.needs_autograd):
            output = pass_arguments(model, call, converted)
    elif call.library == "keras":
        if isinstance(converted, dict):  # Keras 3 takes a subclass for a single input
            converted = dict(converted)
        output = model(list(converted) if isinstance(converted, tuple) else converted, training=False)
    elif call.library == "xgboost-booster":
        output = _call_booster(model, arguments)
    else:
        output = pass_arguments(model, call, arguments)
    structure, leaves = flatten_output(output, keeps_objects=keeps_objects, keeps_types=call.keeps_types)
    return structure, [to_array(leaf).copy() for leaf in leaves]  # a model may reuse the memory of its output


def _call_booster(booster: Any, arguments: Any) -> Any:
    import xgboost

    if isinstance(arguments, xgboost.DMatrix):
        return booster.predict(arguments)
    # As in `inplace_predict`, the columns of an array need no names.
    names = booster.feature_names if isinstance(arguments, np.ndarray) else None
    return booster.predict(xgboost.DMatrix(arguments, feature_names=names, enable_categorical=True))


def pass_arguments(model: Any, call: Call, arguments: Any) -> Any:
    """Call a model with a tuple's elements, with a mapping's keywords, or else with the only argument."""
    function = model if call.method is None else getattr(model, call.method)
    if type(arguments) is tuple:
        return function(*arguments)
    return function(**arguments) if call.takes_keywords else function(arguments)


def _convert_leaves(arguments: Any, call: Call) -> Any:
    """Return the arguments of a network with its own type of tensor, and its own floating-point dtype."""
    structure, leaves = flatten_arguments(arguments)
    converted = []
    for leaf, is_attribute in zip(leaves, mark_attributes(structure), strict=True):
        if is_attribute and find_form(leaf) is not Form.TORCH:  # its class relies on the type
            converted.append(leaf)
            continue
        is_table = find_form(leaf) in (Form.FRAME, Form.SERIES)
        values = leaf.to_numpy(np.float64, na_value=np.nan) if is_table else to_array(leaf)
        values = np.array(values, call.float_dtype if values.dtype.kind == "f" else None, order="C")
        if call.is_torch and values.dtype.kind != "O":
            import torch

            tensor = torch.from_numpy(values)
            if call.needs_autograd and tensor.is_floating_point():
                tensor.requires_grad_()  # the preprocessing may have set that, but only the values travel
            converted.append(tensor)
        else:
            converted.append(leaf if values.dtype.kind == "O" else values)
    return rebuild(structure, converted)
