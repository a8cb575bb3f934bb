"""Describes for the report which members have engines. Only a server can time them on its own device."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ensemble_runtime.models.backends.trees.model import Estimator, NestedForests
from ensemble_runtime.models.engines.openvino import explain_missing_openvino
from ensemble_runtime.models.engines.trees.availability import explain_missing_kernel
from ensemble_runtime.models.engines.trees.compiler import has_numba
from ensemblectl.saving.formats.stored import ACCELERATED, NOT_ACCELERATED, StoredMember
from ensemblectl.saving.reading.definition import LiveModel

_IN_LIBRARY = f"{NOT_ACCELERATED}; it runs in its own library"
_LACKS_ENGINE = "lacks an engine here"


def describe_tree_engines(estimator: Estimator) -> str:
    """Return whether a tabular model is accelerated, and in which parts."""
    description = _describe_available_engines(estimator)
    reason = explain_missing_kernel(estimator)
    if reason is None:
        return description
    return f"{_LACKS_ENGINE if description == ACCELERATED else description}: {reason}"


def _describe_available_engines(estimator: Estimator) -> str:
    if estimator.nested_forests is not None:
        return _describe_nested(estimator.nested_forests)
    has_engine = estimator.read_forest is not None and estimator.read_forest().fits_engines
    return ACCELERATED if has_engine else _IN_LIBRARY


def _describe_nested(nested: NestedForests) -> str:
    parts = nested.parts if has_numba() else ()
    compiled = [part.model for part in parts if part.read_compilable_forest() is not None]
    names = sorted({type(model).__name__ for model in (*compiled, *nested.forests)})
    return f"accelerated in part ({', '.join(names)})" if names else _IN_LIBRARY


def _describe_installed_engines(member: StoredMember) -> str:
    """Return a member's description, unless it is a network and OpenVINO is missing."""
    is_network = member.acceleration == ACCELERATED and member.features is None
    reason = explain_missing_openvino() if is_network else None
    return member.acceleration if reason is None else f"{_LACKS_ENGINE}: {reason}"


def describe_acceleration(
    models: Sequence[LiveModel], stored: Sequence[StoredMember], spec: Mapping[str, Any]
) -> dict[str, str]:
    """Return each member's description under the final manifest, in which `save` or the user may disable engines."""
    settings = {member["name"]: member.get("engines") for member in spec["members"]}
    descriptions = {}
    for model, member in zip(models, stored, strict=True):
        if model.module_digest is not None:  # its file is only a placeholder
            continue
        engines = settings.get(model.member) or {}
        is_disabled = spec.get("disableEngines") or "*" in (engines.get("disable") or ())
        description = _describe_installed_engines(member)
        has_engines = not description.startswith(NOT_ACCELERATED)
        if has_engines and is_disabled:
            description = f"{NOT_ACCELERATED}; the manifest disables its engines"
        elif has_engines and engines:
            description += ", as far as its `engines` in the manifest allow"
        descriptions[model.name] = description
    return descriptions


def describe_estimator_engines(estimator: Estimator) -> str:
    """Like `describe_tree_engines`, for a scikit-learn estimator, whose steps may have an engine too."""
    from ensemble_runtime.models.engines.pipelines.compiler import has_kernels  # it imports scikit-learn

    description = describe_tree_engines(estimator)
    if description.startswith(_IN_LIBRARY) and has_kernels(estimator):
        return description.replace(_IN_LIBRARY, "accelerated in part (its steps, without their validation)")
    return description
