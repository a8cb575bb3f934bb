"""Builds the final manifest from the generated one and the user's settings. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.programs.verification.digests import hash_ensemble
from ensemblectl.importing.authoring.manifest import format_document
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.folder import MANIFEST
from ensemblectl.saving.writing.manifest import format_heading
from ensemblectl.saving.writing.settings.argument import apply_argument
from ensemblectl.saving.writing.settings.comments import attach_comments
from ensemblectl.saving.writing.settings.earlier import Earlier
from ensemblectl.saving.writing.settings.edits import (
    FieldPath,
    Tree,
    apply_edit,
    format_field,
    get_value,
    to_document,
    to_tree,
)
from ensemblectl.saving.writing.settings.ownership import History, Verdict
from ensemblectl.util.messages import format_names

_MAX_LISTED = 20


@dataclass(frozen=True)
class Merged:
    """A manifest, and what the user must know about its settings."""

    text: str
    warnings: list[str]


def merge_settings(generated: Mapping[str, Any], earlier: Earlier, argument: Tree, folder: str) -> Merged:
    """Apply the earlier edits and then the argument `manifest` to a generated document.

    Raises:
        SaveError: The result is invalid.
    """
    history = History(earlier.generated, earlier.tree, to_tree(generated))
    tree = deepcopy(history.new)
    dropped = _apply_edits(tree, history)
    apply_argument(tree, argument)
    text = format_heading(generated["spec"]) + format_document(attach_comments(to_document(tree), earlier.comments))
    text += "".join(f"---\n{other}\n" for other in earlier.other_documents)

    fields: dict[Verdict, list[str]] = {}
    for path, verdict in dropped.items():
        if get_value(argument, path) is None:
            fields.setdefault(verdict, []).append(f"`{format_field(path)}`")
    warnings = [f"{format_names(names, _MAX_LISTED)}: {verdict.value}" for verdict, names in fields.items()]
    if tree != history.new:
        warnings += _list_unverified(_load(format_document(generated), folder), _load(text, folder))
    return Merged(text, warnings)


def _apply_edits(tree: Tree, history: History) -> dict[FieldPath, Verdict]:
    """Apply the edits that still fit, and return the fields of the others."""
    dropped = {}
    for edit in history.list_edits():
        verdict, field = history.judge(edit)
        if verdict is Verdict.KEEP:
            apply_edit(tree, edit, history.old)
            for removal in history.list_fitted_removals(edit):
                apply_edit(tree, removal, history.old)
                dropped[removal.path] = Verdict.FITTED
        elif verdict is not Verdict.IGNORE:
            dropped[field] = verdict
    return dropped


def _load(text: str, folder: str) -> EnsembleSpec:
    try:
        return load_manifest(text, folder=folder, source="").ensemble.spec
    except ManifestError as error:
        # The line numbers are those of a text that the user never sees.
        faults = "; ".join(re.sub(r"^:(\d+:)? ", "", line) for line in str(error).splitlines())
        raise SaveError(f"a setting in {MANIFEST} or in `manifest` does not fit this ensemble: {faults}") from None


def _list_unverified(generated: EnsembleSpec, merged: EnsembleSpec) -> list[str]:
    warnings = []
    if hash_ensemble(merged) != hash_ensemble(generated):
        warnings.append(
            "your settings change the members, tensors or rule, so the stored results do not apply to all steps; "
            "run `ensemblectl verify`"
        )
    checked = {member.name: member.precision for member in generated.members}
    changed = [member for member in merged.members if member.precision is not checked.get(member.name)]
    reduced = [member.name for member in changed if not member.precision.full]
    if reduced:
        warnings.append(f"{format_names(reduced)}: `save` does not check your `precision`; run `ensemblectl verify`")
    return warnings
