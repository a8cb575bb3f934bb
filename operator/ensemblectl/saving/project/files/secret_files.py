"""Keeps the files with secrets out of the folder. A file is stored as it is, or not at all.

One that the code has not opened is left out. A `.env` file that only provides environment variables is left out too,
because the server gets those from the manifest and from its own environment. For any other, `save` fails.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.credentials import CredentialScan, is_harmless
from ensemblectl.saving.project.files.rules import Reason, is_credential
from ensemblectl.saving.project.files.selection import FileSelection, Patterns, Usage
from ensemblectl.saving.project.files.texts import read_text
from ensemblectl.util.messages import format_names

_MAX_SETTINGS_BYTES = 2**20
_SETTING = re.compile(
    r"""^[ \t]*(?P<comment>\#[ \t]*)?(?:export[ ]+)?(?P<name>[A-Za-z_][\w.-]*)[ \t]*[=:][ \t]*
    (?P<quote>["']?)(?P<value>.*?)(?P=quote)(?:[ \t]+\#.*)?[ \t\r]*$""",
    re.MULTILINE | re.VERBOSE,
)


def remove_secret_files(selection: FileSelection, patterns: Patterns, usage: Usage) -> dict[str, str]:
    """Move the files with secrets out of a selection, and return the variables that such a `.env` has provided.

    Raises:
        SaveError: The code needs such a file.
    """
    known = dict(os.environ)
    for path in filter(_has_credential_name, (*selection.stored, *selection.left_out)):
        known |= {match["name"]: match["value"] for match in _SETTING.finditer(read_text(path) or "")}
    scan = CredentialScan(known)

    variables: dict[str, str] = {}
    needed = {}
    for path in sorted(selection.stored):
        line = None if patterns.names_exactly(path) else _find_secret_line(path, scan)
        if line is None:
            continue
        if not usage.has_read(path):
            selection.leave_out(path, Reason.SECRET)
        elif usage.mentions.loads_dotenv() and (values := _read_dotenv(path, {**os.environ, **variables})):
            variables |= values
            selection.leave_out(path, Reason.CREDENTIAL)
        else:
            needed[patterns.shorten(path)] = line
    if needed:
        places = format_names(f"{name}, line {line}" for name, line in needed.items())
        raise SaveError(
            f"{places}: got what looks like a secret, in a file that the code needs; read it from an environment "
            f"variable, or store the file as it is with --include {next(iter(needed))}"
        )
    return variables


def _has_credential_name(path: Path) -> bool:
    return is_credential(Path(*path.parts[-2:]))


def _find_secret_line(path: Path, scan: CredentialScan) -> int | None:
    with path.open("rb") as file:
        line = scan.find_line(file, path.suffix)
    if line is None and _has_credential_name(path) and path.stat().st_size < _MAX_SETTINGS_BYTES:
        return _find_doubtful_line(path.read_bytes().decode(errors="replace"), path.parent)
    return line


def _find_doubtful_line(text: str, folder: Path) -> int | None:
    """In a file such as `.env`, each line is secret unless it is prose in a comment, a harmless setting or a file."""
    for number, line in enumerate(text.removeprefix("\ufeff").splitlines(), 1):
        setting = _SETTING.match(line)
        if setting is None:
            is_safe = line.lstrip()[:1] in ("", "#")
        else:
            value = setting["value"]
            is_file = os.path.isfile(folder / value)  # noqa: PTH113 - unlike `Path`, it accepts any text
            is_safe = not value or is_file or is_harmless(setting["name"], value)
        if not is_safe:
            return number
    return None


def _read_dotenv(path: Path, others: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a `.env` file, or none if it is unknown whether they override the others."""
    if ".env" not in path.name:
        return {}
    try:
        from dotenv import dotenv_values  # the project's own loader
    except ImportError:
        return {}
    values = {name: value for name, value in dotenv_values(path).items() if value is not None}
    has_conflict = any(others.get(name, value) != value for name, value in values.items())
    return {} if has_conflict else values
