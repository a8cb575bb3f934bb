"""Replaces the members within pickled functions, so that a worker of `combine` does not hold their weights."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MethodType, SimpleNamespace
from typing import Any

from ensemble_runtime.programs.functions.pickled.archive import MemberStandIn
from ensemblectl.saving.packing.user_code import is_user_module
from ensemblectl.saving.reading.definition import Kind, Model


def list_replaced_objects(members: Sequence[Model]) -> list[tuple[str, Any]]:
    """Return each object that stands for a member, with that member's name."""
    replaced = []
    for model in members:
        # A callable, or the owner of a method, may be the object whose method preprocesses.
        may_preprocess = model.kind is Kind.CALLABLE or model.method is not None
        if not may_preprocess:
            replaced.append((model.name, model.original))
        if model.kind is Kind.TORCH:
            from ensemblectl.saving.reading.torch_modules import unwrap_module  # it imports torch

            replaced.append((model.name, unwrap_module(model.original)))
    return replaced


def reduce_to_stand_in(model: Any, members: Mapping[int, str], names: set[str]) -> tuple[Any, ...]:
    """Reduce a model to the attributes among `names`. `members` has the name of each model by its `id`."""
    return MemberStandIn, (members[id(model)],), _read_light_attributes(model, names)


def _read_light_attributes(model: Any, names: set[str]) -> dict[str, Any]:
    attributes = {}
    for name in sorted(names):
        with suppress(Exception):  # most names are no attributes of this model, and a property may raise anything
            value = getattr(model, name)
            has_weights = hasattr(value, "parameters") and next(iter(value.parameters()), None) is not None
            is_foreign_method = isinstance(value, MethodType) and not is_user_module(inspect.getmodule(value))
            if not (name.startswith("__") or has_weights or is_foreign_method):
                attributes[name] = value
    if "parameters" in names and "device" in names:  # as in `next(model.parameters()).device`
        with suppress(AttributeError, TypeError):
            weights = [SimpleNamespace(device=weight.device, dtype=weight.dtype) for weight in model.parameters()]
            attributes["parameters"] = partial(iter, weights)
    return attributes
