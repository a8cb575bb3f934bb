"""A manifest as text: where its parts stand, and how it is replaced as a whole."""

from __future__ import annotations

import codecs
import tempfile
from pathlib import Path

import yaml

from ensemble_operator.cli.command_errors import DataError


def read_text(file: Path) -> tuple[str, str]:
    """A manifest's text, and its encoding."""
    raw = file.read_bytes()
    encoding = "utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8"
    return raw.decode(encoding), encoding


def replace_text(file: Path, raw: bytes) -> None:
    """The whole file or the old one, also when the disk is full."""
    target = file.resolve()
    try:
        with tempfile.NamedTemporaryFile(dir=target.parent, prefix=f".{file.name}.", delete=False) as written:
            written.write(raw)
        new = Path(written.name)
        new.chmod(target.stat().st_mode & 0o7777)
        new.replace(target)
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error


def spec_of(text: str) -> yaml.Node:
    """The ensemble's spec in the text of a manifest.

    Raises:
        DataError: None is written there as a mapping.
    """
    for document in yaml.compose_all(text, yaml.SafeLoader):
        kind = entry_of(document, "kind")
        if isinstance(kind, yaml.ScalarNode) and kind.value == "InferenceEnsemble":
            spec = entry_of(document, "spec")
            if spec is not None:
                return spec
    raise DataError("there is no InferenceEnsemble that can be edited")


def with_mapping(text: str, key: str) -> str:
    """The text with `{}` where a field of the spec is there and says nothing."""
    value = entry_of(spec_of(text), key)
    if not isinstance(value, yaml.ScalarNode):
        return text
    start = start_of(value)
    return f"{text[:start]}{'' if text[start - 1].isspace() else ' '}{{}}{text[end_of(value) :]}"


def entry_of(node: yaml.Node | None, key: str) -> yaml.Node | None:
    """The value of a key; None where there is none."""
    if isinstance(node, yaml.MappingNode):
        return next((value for name, value in node.value if name.value == key), None)
    return None


def start_of(node: yaml.Node) -> int:
    """The character at which a node begins."""
    assert node.start_mark is not None
    return int(node.start_mark.index)


def end_of(node: yaml.Node) -> int:
    """The character behind a node."""
    assert node.end_mark is not None
    return int(node.end_mark.index)


def column_of(node: yaml.Node) -> int:
    """How far a node is indented; the mark of an anchor may stand before it."""
    if isinstance(node, yaml.MappingNode) and node.value and not node.flow_style:
        node = node.value[0][0]
    assert node.start_mark is not None
    return int(node.start_mark.column)


def is_quoted(text: str, node: yaml.Node) -> bool:
    """Whether a node is text in double quotes."""
    return text[start_of(node)] == '"'


def is_json(text: str, node: yaml.Node) -> bool:
    """Whether a mapping is written as in JSON."""
    return is_quoted(text, node.value[0][0])
