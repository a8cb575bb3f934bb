"""Builds the final manifest from the generated one and the user's settings.

The user may have edited the folder's manifest since the earlier `save`. That manifest is read beside the one that was
generated then, so that their differences can be applied again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from ensemble_operator.api.document import documents
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.programs.verification.digests import hash_ensemble
from ensemblectl.importing.authoring.manifest import format_document
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.folder import MANIFEST
from ensemblectl.saving.writing.manifest import format_heading
from ensemblectl.saving.writing.settings.argument import apply_argument
from ensemblectl.saving.writing.settings.comments import Comment, attach_comments, read_comments
from ensemblectl.saving.writing.settings.edits import (
    FieldPath,
    Tree,
    apply_edit,
    format_field,
    get_value,
    to_document,
    to_tree,
)
from ensemblectl.saving.writing.settings.ownership import EditVerdict, History
from ensemblectl.util.manifests.files import GENERATED, read_text
from ensemblectl.util.messages import format_names

_MAX_LISTED = 20

_SEPARATOR = re.compile(r"^---(?=\s|$)", re.MULTILINE)


@dataclass(frozen=True)
class Earlier:
    """The parts of an earlier manifest. They are empty for a new folder."""

    tree: Tree = field(default_factory=dict)
    generated: Tree | None = None
    comments: Sequence[Comment] = ()
    other_documents: Sequence[str] = ()


def read_earlier(folder: Path) -> Earlier:
    """Read a folder's manifest, which need not be valid any more.

    Raises:
        SaveError: Its settings cannot be read, and would be lost.
    """
    file = folder / MANIFEST
    if not file.exists():
        return Earlier()
    try:
        text, _ = read_text(file)
        return _parse(text.removeprefix("\ufeff"), _read_generated(folder))
    except (ManifestError, ValueError, yaml.YAMLError) as error:
        cause = " ".join(str(error).split())
        raise SaveError(f"{file}: cannot keep its settings ({cause}); correct the file, or delete it") from error


def _parse(text: str, generated: Tree | None) -> Earlier:
    parsed = list(documents(text))
    for document in parsed:
        if document.faults:
            raise ValueError(str(document.faults[0]))
    ensembles = [document.value for document in parsed if _is_ensemble(document.value)]
    if len(ensembles) != 1:
        raise ValueError(f"got {len(ensembles)} documents of kind InferenceEnsemble with a spec, expected one")

    own_text = ""
    others = []
    for part in _SEPARATOR.split(text):
        if all(_is_ensemble(document.value) for document in documents(part)):  # or it has only comments
            own_text += part
        else:
            others.append(part.strip("\r\n"))
    return Earlier(to_tree(ensembles[0]), generated, read_comments(own_text), others)


def _is_ensemble(value: object) -> bool:
    return get_value(value, ("kind",)) == "InferenceEnsemble" and isinstance(get_value(value, ("spec",)), dict)


def _read_generated(folder: Path) -> Tree | None:
    with suppress(OSError, ValueError):
        document = json.loads((folder / GENERATED).read_bytes())
        if _is_ensemble(document):
            return dict(to_tree(document))
    return None


@dataclass(frozen=True)
class MergedManifest:
    """A manifest, and what the user must know about its settings."""

    text: str
    warnings: list[str]


def merge_settings(generated: Mapping[str, Any], earlier: Earlier, argument: Tree, folder: str) -> MergedManifest:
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

    fields: dict[EditVerdict, list[str]] = {}
    for path, verdict in dropped.items():
        if get_value(argument, path) is None:
            fields.setdefault(verdict, []).append(f"`{format_field(path)}`")
    warnings = [f"{format_names(names, _MAX_LISTED)}: {verdict.value}" for verdict, names in fields.items()]
    if tree != history.new:
        warnings += _list_unverified(_load(format_document(generated), folder), _load(text, folder))
    return MergedManifest(text, warnings)


def _apply_edits(tree: Tree, history: History) -> dict[FieldPath, EditVerdict]:
    """Apply the edits that still fit, and return the fields of the others."""
    dropped = {}
    for edit in history.list_edits():
        verdict, field = history.judge(edit)
        if verdict is EditVerdict.KEEP:
            apply_edit(tree, edit, history.old)
            for removal in history.list_fitted_removals(edit):
                apply_edit(tree, removal, history.old)
                dropped[removal.path] = EditVerdict.FITTED
        elif verdict is not EditVerdict.IGNORE:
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
