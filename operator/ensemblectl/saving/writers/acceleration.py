"""Describes for the report which members have engines. Only a server can time them on its own device."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any

from ensemble_runtime.backends.trees.model import Estimator, NestedForests
from ensemblectl.saving.definition import Model
from ensemblectl.saving.writers.stored import ACCELERATED, NOT_ACCELERATED, StoredMember

_IN_LIBRARY = f"{NOT_ACCELERATED}; it runs in its own library"


def describe_tree_engines(estimator: Estimator) -> str:
    """Return whether a tabular model is accelerated, and in which parts."""
    if estimator.nested_forests is not None:
        return _describe_nested(estimator.nested_forests)
    has_engine = estimator.read_forest is not None and estimator.read_forest().fits_engines
    return ACCELERATED if has_engine else _IN_LIBRARY


def _describe_nested(nested: NestedForests) -> str:
    compiled = [part.model for part in nested.parts if part.read_compilable_forest() is not None]
    remedy = ""
    if compiled and find_spec("numba") is None:
        compiled = []
        remedy = "; install numba to compile its trees"
    names = sorted({type(model).__name__ for model in (*compiled, *nested.forests)})
    if not names:
        return _IN_LIBRARY + remedy
    return f"accelerated in part ({', '.join(names)}){remedy}"


def describe_acceleration(
    models: Sequence[Model], stored: Sequence[StoredMember], spec: Mapping[str, Any]
) -> dict[str, str]:
    """Return each member's description under the final manifest, in which `save` or the user may disable engines."""
    settings = {member["name"]: member.get("engines") for member in spec["members"]}
    descriptions = {}
    for model, member in zip(models, stored, strict=True):
        engines = settings.get(model.member) or {}
        is_disabled = spec.get("disableEngines") or "*" in (engines.get("disable") or ())
        description = member.acceleration
        has_engines = not description.startswith(NOT_ACCELERATED)
        if has_engines and is_disabled:
            description = f"{NOT_ACCELERATED}; the manifest disables its engines"
        elif has_engines and engines:
            description += ", as far as its `engines` in the manifest allow"
        descriptions[model.name] = description
    return descriptions
