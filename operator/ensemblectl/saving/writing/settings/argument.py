"""Validates the argument `manifest` of `save`, as far as that is possible before the members are exported."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.document import Fault
from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.faults import explain
from ensemblectl.importing.authoring.manifest import build_document
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.settings.edits import (
    Edit,
    NamedList,
    Tree,
    apply_edit,
    format_field,
    get_value,
    list_fields,
    to_document,
    to_tree,
)
from ensemblectl.saving.writing.settings.ownership import GENERATED, is_addition, is_required_removal
from ensemblectl.util.messages import format_names

_TENSOR_FIELDS = "inputs|outputs|transforms|explanation|verification"
_INDEPENDENT_FIELDS = ("autoscaling", "devices", "objective", "placement", "service")
"""Their contradictions do not depend on the members' formats or tensors."""


def read_argument(manifest: object) -> Tree:
    """Return the settings as a tree.

    Raises:
        SaveError: They are no part of a manifest.
    """
    if manifest is None:
        return {}
    example = "such as {'spec': {'replicas': 2}}"
    if not isinstance(manifest, Mapping):
        raise SaveError(f"manifest: got {type(manifest).__name__}, expected a mapping {example}")
    for key, value in manifest.items():
        is_section = key in ("metadata", "spec") and isinstance(value, Mapping)
        if not is_section and key not in ("apiVersion", "kind"):
            raise SaveError(f"manifest: got '{key}', expected mappings under 'metadata' and 'spec', {example}")
    try:
        return dict(to_tree(json.loads(json.dumps(dict(manifest), allow_nan=False))))
    except (TypeError, ValueError, RecursionError) as error:
        raise SaveError(f"manifest: {error}; use only the types of JSON") from error


def declares_side_effects(argument: Tree) -> bool:
    """Return whether the settings declare side effects, for code that has some which `save` cannot observe."""
    return get_value(argument, ("spec", "transforms", "Functions", "options", "sideEffects")) is True


def apply_argument(tree: Tree, argument: Tree, *, has_tensors: bool = True) -> None:
    """Merge the settings into a manifest's tree.

    Raises:
        SaveError: One changes a generated field, or an item that does not exist.
    """
    for edit in list(list_fields(argument, tree)):
        is_generated = edit.match(*GENERATED) and not _is_in_addition(tree, edit)
        if is_generated or is_required_removal(edit):
            remedy = "remove it, or use an argument such as `rule` or `weights`"
            raise SaveError(f"manifest: {format_field(edit.path)}: `save` generates this field; {remedy}")
        if not has_tensors and edit.match(_TENSOR_FIELDS):
            continue
        is_new_item = isinstance(get_value(argument, edit.path[:-1]), NamedList) and isinstance(edit.value, dict)
        if is_new_item and not is_addition(edit):
            names = format_names(get_value(tree, edit.path[:-1]) or ["none"])
            raise SaveError(f"manifest: {format_field(edit.path[:-1])}: got '{edit.path[-1]}', expected one of {names}")
        apply_edit(tree, edit, argument)


def _is_in_addition(tree: Tree, edit: Edit) -> bool:
    """Return whether an edit changes an item that the user has added before."""
    item = Edit(edit.path[:3], get_value(tree, edit.path[:3]))
    return isinstance(item.value, dict) and is_addition(item)


def check_settings(argument: Tree, earlier: Tree, members: Sequence[str]) -> None:
    """Validate the settings on a stand-in for the ensemble.

    Raises:
        SaveError: They would be invalid with any models.
    """
    tree = to_tree(_build_stand_in(members))
    for edit in list_fields(earlier, tree):  # the argument may complete these
        if not edit.match(_TENSOR_FIELDS, "members|combination"):
            apply_edit(tree, edit, earlier)
    apply_argument(tree, argument, has_tensors=False)
    try:
        InferenceEnsemble.model_validate_json(json.dumps(to_document(tree)), strict=True, by_alias=True, by_name=False)
    except ValidationError as error:
        faults = list(map(str, _list_certain_faults(error)))
        if faults:
            raise SaveError(f"manifest: {'; '.join(faults)}") from None


def _build_stand_in(members: Sequence[str]) -> dict[str, Any]:
    model = {"uri": "file://./model.onnx", "format": "ONNX", "sha256": "0" * 64}
    spec = {
        "members": [{"name": name, "model": model} for name in members],
        "inputs": [{"name": "input", "datatype": "FP32", "shape": [2]}],
        "outputs": [{"name": "output", "datatype": "FP32", "shape": [2]}],
    }
    return build_document("ensemble", spec)


def _list_certain_faults(error: ValidationError) -> Iterator[Fault]:
    # The spec compares its fields only if each is valid, and the stand-in may be the cause of what it finds.
    are_contradictions = all(detail["loc"] == ("spec",) for detail in error.errors())
    for fault in explain(error, InferenceEnsemble):
        if not are_contradictions or any(key in _INDEPENDENT_FIELDS for key in fault.path[:2]):
            yield fault
