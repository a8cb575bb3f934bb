"""Replaces the members within pickled functions, so that a transform worker does not hold their weights."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MethodType, SimpleNamespace
from typing import Any

import numpy as np

from ensemble_runtime.functions.archive import MemberStandIn
from ensemble_runtime.functions.predict.proxies import ROUTED_METHODS, create_proxy
from ensemblectl.saving.packing.user_code import is_user_module
from ensemblectl.saving.reading.definition import Kind, Model

_MAX_ARRAY_BYTES = 2**20
_DESCRIPTIONS = ("config", "device", "dtype", "parameters")
"""Attributes that code reads to prepare a call, and that are no plain data."""


def list_replaced_objects(members: Sequence[Model], *, has_proxies: bool) -> list[tuple[str, Any]]:
    """Return each object that stands for a member, with that member's name."""
    replaced = []
    for model in members:
        # A callable, or the owner of a method, may be the object whose method preprocesses.
        may_preprocess = model.kind is Kind.CALLABLE or model.method is not None
        if has_proxies or not may_preprocess:
            replaced.append((model.name, model.original))
        if model.kind is Kind.TORCH:
            from ensemblectl.saving.reading.torch_modules import unwrap_module  # it imports torch

            replaced.append((model.name, unwrap_module(model.original)))
    return replaced


def reduce_to_stand_in(model: Any, members: Mapping[int, str], names: set[str]) -> tuple[Any, ...]:
    """Reduce a model to the attributes among `names`. `members` has the name of each model by its `id`."""
    return MemberStandIn, (members[id(model)],), _read_light_attributes(model, names)


def reduce_to_proxy(model: Any, members: Mapping[int, str], names: set[str]) -> tuple[Any, ...]:
    """Like `reduce_to_stand_in`. Anything through which code could change the model comes from the original."""
    attributes = {}
    for name, value in _read_light_attributes(model, names).items():
        is_own_method = isinstance(value, MethodType) and name not in ROUTED_METHODS
        if is_own_method or name in _DESCRIPTIONS or _is_plain_data(value):
            attributes[name] = value
    present = set(dir(model)) - names - set(ROUTED_METHODS)
    for name in names.union(ROUTED_METHODS):
        with suppress(Exception):  # a property may raise anything
            value = getattr(model, name)
            present.add(name)
            if id(value) in members:  # such as the `module` of DataParallel
                attributes[name] = value
    is_module = hasattr(type(model), "named_modules")
    arguments = (members[id(model)], type(model), frozenset(present), is_module)
    return create_proxy, arguments, dict(sorted(attributes.items()))


def is_library_method(value: object, members: Mapping[int, str]) -> bool:
    """Return whether a value is a bound method of a member that must not run on a proxy as its `self`."""
    if not isinstance(value, MethodType) or id(value.__self__) not in members:
        return False
    return value.__name__ in ROUTED_METHODS or not is_user_module(inspect.getmodule(value))


def _is_plain_data(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return value.nbytes <= _MAX_ARRAY_BYTES and (not value.dtype.hasobject or _is_plain_data(value.tolist()))
    if isinstance(value, dict | list | tuple):
        return all(map(_is_plain_data, value.values() if isinstance(value, dict) else value))
    return value is None or bool(np.isscalar(value))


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
