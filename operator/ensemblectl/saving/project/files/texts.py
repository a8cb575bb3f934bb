"""Reads the source files and the configurations of a project, and keeps their secrets out of the folder."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from ensemblectl.saving.project.files.redaction import Redacted, is_harmless, redact_credential_file, redact_text
from ensemblectl.saving.project.files.rules import Reason, is_credential
from ensemblectl.saving.project.files.selection import Patterns, Selection, Usage

_MAX_BYTES = 2**20
_MIN_SECRET_CHARACTERS = 8
# fmt: off
_SUFFIXES = frozenset((
    "", ".py", ".sh", ".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".properties", ".gin", ".xml", ".txt",
    ".md", ".rst", ".ipynb", ".tf", ".tfvars",
))
# fmt: on


@dataclass
class Texts:
    """The texts as they are stored."""

    contents: dict[Path, bytes] = field(default_factory=dict)
    redacted: dict[Path, list[str]] = field(default_factory=dict)
    """The names of the values that were replaced in each file."""

    def add(self, path: Path, redacted: Redacted) -> None:
        """Add one file."""
        self.contents[path] = redacted.text.encode(errors="surrogateescape")
        if redacted.names:
            self.redacted[path] = list(dict.fromkeys(redacted.names))


def read_text(path: Path) -> str | None:
    """Return the content of a small source file or configuration, or None for any other file."""
    is_text = path.suffix.lower() in _SUFFIXES or is_credential(Path(path.name))
    try:
        content = path.read_bytes() if is_text and path.stat().st_size < _MAX_BYTES else None
    except OSError:  # such as a folder
        return None
    return None if content is None or b"\0" in content else content.decode(errors="surrogateescape")


def redact_texts(selection: Selection, patterns: Patterns, usage: Usage, secrets: Collection[str]) -> Texts:
    """Return the texts without their secrets. `secrets` are those of the environment, which a file may repeat.

    A file with one secret may have others that no pattern finds, so it leaves the selection unless the code reads it.
    """
    credentials = {path for path in (*selection.stored, *selection.left_out) if is_credential(Path(*path.parts[-2:]))}
    known = set(secrets)
    for path in credentials:
        known |= redact_credential_file(read_text(path) or "").secrets
    distinctive = sorted(filter(_is_distinctive, known), key=len, reverse=True)

    texts = Texts()
    for path in list(selection.stored):
        text = read_text(path)
        if text is None and (path not in credentials or patterns.names_exactly(path)):
            continue
        redacted = Redacted(text or "")
        if not patterns.names_exactly(path):
            redacted = _redact_file(redacted.text, path, distinctive, is_credential=path in credentials)
        if redacted.names and not usage.has_read(path):
            del selection.stored[path]
            selection.left_out[path] = Reason.SECRET
        else:
            texts.add(path, redacted)
    return texts


def _redact_file(text: str, path: Path, secrets: Collection[str], *, is_credential: bool) -> Redacted:
    if not is_credential:
        return redact_text(text, path, secrets)
    redacted = redact_credential_file(text)
    redacted.names = redacted.names or ["its comments"]
    return redacted


def _is_distinctive(secret: str) -> bool:
    """A value such as "postgres" or "true" is also a word of the code."""
    return len(secret) >= _MIN_SECRET_CHARACTERS and not is_harmless("", secret)
