"""The stored projects of release 0.9.0, whose `save` replaced each value that looked like a secret with a text."""

from __future__ import annotations

import zipfile
from collections.abc import Mapping
from typing import Any

_REPLACEMENT = "not-stored"


def split_variables(index: dict[str, Any]) -> tuple[dict[str, str], list[str]]:
    """Remove the variables from an index, and return the defaults and the required names. A manifest has them now."""
    variables: dict[str, str] = index.pop("variables", {})
    defaults = {name: value for name, value in variables.items() if value != _REPLACEMENT}
    return defaults, [name for name in variables if name not in defaults]


def list_rewritten_files(index: Mapping[str, Any], archive: zipfile.ZipFile) -> list[str]:
    """Return the paths of the files in which `save` has replaced a value. Only such an index has `variables`."""
    if "variables" not in index:
        return []
    paths = []
    for file in index["files"]:
        is_text = file["role"] is None and archive.getinfo(file["sha256"]).compress_type == zipfile.ZIP_DEFLATED
        if is_text and _REPLACEMENT.encode() in archive.read(file["sha256"]):
            paths.append(file["path"])
    return paths
