"""Replaces the secrets in a text with a placeholder, so that code which only reads them still starts. Pure.

The check of `save` shows whether a result depends on one. No message ever has a value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from ensemblectl.saving.packing.capture.credentials import KNOWN_FORMS

PLACEHOLDER = "not-stored"

_MAX_CONFIGURATION_BYTES = 2**16
"""A larger JSON file is a vocabulary or a table, in which "password" is a word."""
_SECRET_NAME = re.compile(r"key|secret|token|pass|pwd|credential|auth|salt|dsn|private|(?<![a-z])pin|cert|hook", re.I)
_SETTING_NAME = re.compile(r"(max|min|num|n)_\w+|\w+_(dir|path|file|folder|size|length|limit)|\w*tokenizer\w*", re.I)
_NUMBERS = re.compile(r"[\[(]?(-?\d{0,9}\.?\d{1,17}(e-?\d+)?(, ?)?)+[\])]?|true|false|none|null|", re.I)
_WORDS = re.compile(r"~?(?:[A-Za-z]{1,16}+|\d{1,8}+|[/._,:@ -])++")
_MAX_WORD_CHARACTERS = 24
_MAX_CHARACTER_CLASS_CHANGES = 5
_SETTING = re.compile(
    r"""^(?P<lead>[ \t]*(?:export[ ]+)?(?P<name>[A-Za-z_][\w.-]{0,63})[ \t]*(?:=|:(?=\s|$))[ \t]*)
    (?:"(?P<double>(?:[^"\\]|\\.)*)"|'(?P<single>[^']*)'|(?P<bare>.*?))(?:[ \t]+\#.*)?[ \t\r]*$
    | ^(?P<section>\[[\w. -]{1,64}\])[ \t\r]*$""",
    re.MULTILINE | re.VERBOSE,
)
_ASSIGNED_SECRET = re.compile(
    r"""(?P<name>password|passwd|passphrase|secret|(?:api|access|secret|private)[_-]?key
        |(?:auth|access|api|hf|bot|refresh|bearer|github|slack)[_-]?token|(?<![\w-])TOKEN(?-i:(?<=TOKEN)))
    (?:["']?[ \t]*(?::[ \t]*str[ \t]*)?[:=][ \t]*|(?P<default>["'],[ \t]*))
    (?P<quote>["']?)(?P<value>[^\s"'\#,{}<>$]{8,})(?P=quote)""",
    re.IGNORECASE | re.VERBOSE,
)
_VARIABLE_LOOKUP = re.compile(r"(getenv|environ\.get|environ\.setdefault)\(\s*[\"']\w*$")
_IDENTIFIER = re.compile(r"[A-Z]+(_[A-Z]+)+|[a-z]+(_[a-z]+)+")
_REST_OF_TOKEN = re.compile(r"[\w.+/=-]*")


@dataclass
class Redacted:
    """A text without its secrets."""

    text: str
    names: list[str] = field(default_factory=list)
    """Those of the settings whose values were replaced."""
    secrets: set[str] = field(default_factory=set)


def is_harmless(name: str, value: str) -> bool:
    """Return whether a setting is surely no secret: a number, a short word or a path, under no secret's name."""
    if has_secret_name(name):
        return False
    if _NUMBERS.fullmatch(value):
        return True
    if not _WORDS.fullmatch(value) or "@" in value or KNOWN_FORMS.search(value):
        return False
    return all(map(_is_word, value.split("/")))


def has_secret_name(name: str) -> bool:
    """Return whether the name of a setting suggests a secret."""
    return _SECRET_NAME.search(name) is not None and _SETTING_NAME.fullmatch(name) is None


def _is_word(text: str) -> bool:
    """A generated key changes between letters and digits far more often than a name does."""
    changes = len(re.findall(r"(?<=[a-z])[A-Z\d]|(?<=\d)[A-Za-z]", text))
    return len(text) <= _MAX_WORD_CHARACTERS and changes <= _MAX_CHARACTER_CLASS_CHANGES


def redact_credential_file(text: str) -> Redacted:
    """Keep only the names and the harmless values of a file such as `.env`. Comments may hold old secrets."""
    redacted = Redacted("")
    try:
        document = json.loads(text)
    except ValueError:
        lines = [_redact_setting(match, redacted) for match in _SETTING.finditer(text.removeprefix("\ufeff"))]
        redacted.text = "\n".join(lines) + "\n" if lines else PLACEHOLDER
    else:
        redacted.text = json.dumps(_redact_json(document, "secret", redacted))
    return redacted


def _redact_setting(match: re.Match[str], redacted: Redacted) -> str:
    if match["section"]:
        return match["section"]
    quote = '"' if match["double"] is not None else "'" if match["single"] is not None else ""
    value = match["double"] or match["single"] or match["bare"] or ""
    return f"{match['lead']}{quote}{_redact_value(match['name'], value, redacted)}{quote}"


def _redact_json(value: Any, name: str, redacted: Redacted) -> Any:
    if isinstance(value, dict):
        return {key: _redact_json(item, key, redacted) for key, item in value.items()}
    if isinstance(value, list):
        return [_redact_json(item, name, redacted) for item in value]
    text = str(value)
    return value if _redact_value(name, text, redacted) == text else PLACEHOLDER


def _redact_value(name: str, value: str, redacted: Redacted) -> str:
    if not value or is_harmless(name, value):
        return value
    redacted.names.append(name)
    if has_secret_name(name):
        redacted.secrets.add(value)
    return PLACEHOLDER


def redact_text(text: str, path: PurePath, known_secrets: Collection[str]) -> Redacted:
    """Replace only what surely is a secret, in source code or a configuration."""
    redacted = Redacted(text)
    if path.suffix == ".py" or len(text) <= _MAX_CONFIGURATION_BYTES:
        redacted.text = _ASSIGNED_SECRET.sub(lambda match: _redact_assignment(match, path, redacted), text)
    for secret in known_secrets:
        if secret in redacted.text:
            redacted.text = redacted.text.replace(secret, PLACEHOLDER)
            redacted.names.append("a copy of a secret")
    for match in reversed(list(KNOWN_FORMS.finditer(redacted.text))):
        redacted.text = _redact_known_form(redacted.text, match)
        redacted.names.append("a key")
    return redacted


def _redact_assignment(match: re.Match[str], path: PurePath, redacted: Redacted) -> str:
    is_expression = path.suffix == ".py" and not match["quote"]
    line_start = match.string[max(0, match.start() - 100) : match.end("name")]
    is_other_argument = match["default"] and not _VARIABLE_LOOKUP.search(line_start)
    if is_expression or is_other_argument or _IDENTIFIER.fullmatch(match["value"]):
        return match[0]
    redacted.names.append(match["name"])
    return match[0].replace(match["value"], PLACEHOLDER)


def _redact_known_form(text: str, match: re.Match[str]) -> str:
    before = text[: match.start()]
    if match[0].startswith("://"):
        user = match[0].rpartition(":")[0]
        return f"{before}{user}:{PLACEHOLDER}@{text[match.end() :]}"
    if match[0].startswith("-----"):
        footer = re.compile(r"-----END[ A-Z]*-----").search(text, match.end())
        return before + PLACEHOLDER + text[(footer or match).end() :]
    rest = _REST_OF_TOKEN.match(text, match.end())
    return before + PLACEHOLDER + text[(rest or match).end() :]
