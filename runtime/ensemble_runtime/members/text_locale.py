"""ONNX graphs that change the case of text: by default they ask for the locale en_US.UTF-8, which few images have."""

from __future__ import annotations

from pathlib import Path
from typing import Any

_DEFAULT_LOCALES = ("", "en_US", "en_US.UTF-8", "en_US.utf8")
_PORTABLE_LOCALE = "C.UTF-8"
"""Every glibc has it, and it knows the same case of all letters."""


def with_portable_locale(path: Path) -> Any:
    """The file's graph with a locale that is there; None where it may stay as it is."""
    from onnx import helper  # here: most members do without

    from ensemble_runtime.members.onnx_graph import read_graph

    model, changed = read_graph(path), False
    for node in model.graph.node:
        if node.op_type == "StringNormalizer":
            stated = next((attribute for attribute in node.attribute if attribute.name == "locale"), None)
            if stated is None:
                node.attribute.append(helper.make_attribute("locale", _PORTABLE_LOCALE))
            elif stated.s.decode() in _DEFAULT_LOCALES:
                stated.s = _PORTABLE_LOCALE.encode()
            changed = True
    return model if changed else None
