"""Reads the manifest that a folder has before it is saved again."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from ensemble_operator.api.document import documents
from ensemble_runtime.errors import ManifestError
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.folder import MANIFEST
from ensemblectl.saving.writing.settings.comments import Comment, read_comments
from ensemblectl.saving.writing.settings.edits import Tree, get_value, to_tree
from ensemblectl.util.manifests.files import GENERATED, read_text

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
