"""Recognizes values that look like credentials, by their names or their form. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping

_MAX_CHARACTERS = 8192
_MIN_KEY_CHARACTERS = 8
_PASSWORD_NAME = re.compile(r"(password|passwd|passphrase|secret|secret_value|authorization)$", re.IGNORECASE)
_KEY_NAME = re.compile(r"(token|credentials?|(api|access|account|private|secret)[-_]?key)$", re.IGNORECASE)
_KEY = re.compile(r"[\w.+/=:~-]{8,}", re.ASCII)
"""It excludes a tokenizer's special tokens, such as `<|endoftext|>`."""
KNOWN_FORMS = re.compile(
    r"""://[^\s/:@]*:[^\s/@{}]+@                 # a URL with a password
    | -----BEGIN[ A-Z]*PRIVATE[ ]KEY
    | \b(AKIA|ASIA)[A-Z0-9]{16}\b                # AWS
    | \b(hf_|gh[opsu]_)[A-Za-z0-9]{30}           # Hugging Face and GitHub
    | \b(sk-|xox[bp]-|glpat-|Bearer[ ])[\w.-]{20}
    | \beyJ[\w-]{10,}\.eyJ                       # a JSON Web Token
    """,
    re.VERBOSE,
)
_PRINTABLE_NAME = re.compile(r"[A-Za-z_][\w.-]{0,63}")


def _is_named_credential(name: str, value: str) -> bool:
    if _PASSWORD_NAME.search(name):
        return bool(value)
    return bool(_KEY_NAME.search(name) and _KEY.fullmatch(value))


def _to_text(value: object) -> str:
    if isinstance(value, str | bytes) and len(value) <= _MAX_CHARACTERS:
        return value if isinstance(value, str) else value.decode("latin-1")
    return ""


class CredentialScan:
    """Collects the names of the credentials among some objects."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        """The credentials of `environment` are also recognized under other names, and within other texts."""
        self._known = []
        for name, value in environment.items():
            if len(value) >= _MIN_KEY_CHARACTERS and _is_named_credential(name, value):
                self._known.append(value)
        self._named_values: set[str] = set()
        self._places: dict[str, str] = {}
        self._names: set[str] = set()

    def add_variables(self, variables: Mapping[object, object]) -> None:
        """Check the entries of a dictionary, which may be the attributes of an object."""
        for name, value in variables.items():
            text = _to_text(value)
            if not (text and isinstance(name, str) and _PRINTABLE_NAME.fullmatch(name)):
                continue
            is_credential = _is_named_credential(name, text) or self._has_known_form(text)
            if is_credential and not self._has_known_form(name):
                self._names.add(f"`{name}`")
                self._named_values.add(text)

    def add_value(self, value: object, place: str) -> None:
        """Check a value that may have no name. `place` describes it then."""
        text = _to_text(value)
        if self._has_known_form(text):
            self._places.setdefault(text, place)

    def list_names(self) -> set[str]:
        """Return the name or the place of each credential."""
        return self._names | {place for text, place in self._places.items() if text not in self._named_values}

    def _has_known_form(self, text: str) -> bool:
        if len(text) < _MIN_KEY_CHARACTERS:
            return False
        return bool(KNOWN_FORMS.search(text)) or any(known in text for known in self._known)
