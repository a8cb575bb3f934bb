"""Recognizes secrets by their names or their form, in objects, in files and in the environment. Pure.

These are guesses. A caller may therefore leave something out or reject it, where a mistake is noticed, but never
changes a value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import IO

MAX_CONFIGURATION_CHARACTERS = 2**16
"""A longer text is a vocabulary or a table, in which "password" or "data" is only a word."""

_SMALL_FILE_BYTES = 2**20
_CHUNK_BYTES = 2**17
_OVERLAP_BYTES = 2**10
_QUOTED_SUFFIXES = (".py", ".json", ".jsonl", ".ipynb", ".toml")
_PROSE_SUFFIXES = (".csv", ".tsv", ".html")
_MAX_CHARACTERS = 8192
_MIN_KEY_CHARACTERS = 8
_PASSWORD_NAME = re.compile(
    r"(password|passwd|passphrase|secret|secret_value|authorization|(?<![a-z])pwd|(db|user|admin|smtp)_?(pass|pw))$",
    re.IGNORECASE,
)
_KEY_NAME = re.compile(
    r"(token|credentials?|(api|access|account|auth|client|license|private|secret|service|signing)[-_]?key)$",
    re.IGNORECASE,
)
_SIGNING_KEY_NAME = re.compile(r"(secret|signing)[-_]?key$", re.IGNORECASE)
"""A framework signs its sessions with it, and it may have any characters."""
_EXAMPLE_VALUE = re.compile(
    r"(?<![a-z])(change-?(me|this)?|dev|dummy|example|placeholder|test(s|ing)?|your)(?![a-z\d])", re.IGNORECASE
)
_INTENT_NAME = re.compile(r"(?<![a-z])(change|forgot|forgotten|lost|recover|reset|update|wrong)(?![a-z])", re.I)
_KEY = re.compile(r"(?=.*\d)[\w.+/=:~-]{8,}|[A-Za-z]{20,}", re.ASCII)
"""It excludes words, and a tokenizer's special tokens such as `<|endoftext|>`."""
_REFERENCE = re.compile(r"[A-Z]+(_[A-Z]+)+|\$\w+|.*\{.*\}.*|[<\[%$].*[>\])]s?|\W*|(?i:true|false|none|null)|.*: ")
"""The name of a variable, a template, a prompt or an empty value stands where a secret would."""
_KNOWN_FORMS = re.compile(
    r"""://[\w.%+-]*:(?!\$|%s|%\(|\[\w+\]@)              # a URL with a password
      (?!(?i:(your|my|db)?[-_]?pass(word|wd)?|pwd?|x+|\*+|\.+)@)  # but not the example of a manual
      [!#-&(-.0-;=?A-z|~]+@
    | -----BEGIN[ A-Z]*PRIVATE[ ]KEY
    | \b(AKIA|ASIA)[A-Z0-9]{16}\b                        # AWS
    | \bAIza[\w-]{35}                                    # Google
    | \b(hf_|gh[opsu]_|github_pat_)[A-Za-z0-9_]{30}      # Hugging Face and GitHub
    | \b(sk-|[rs]k_live_|xox[bp]-|glpat-|Bearer[ ])[\w.-]{20}
    | hooks\.slack\.com/services/T\w+/
    | \beyJ[\w-]{10,}\.eyJ                               # a JSON Web Token
    """,
    re.VERBOSE | re.ASCII,
)
# fmt: off
_ANCHORS = (
    b"://", b"-----BEGIN", b"AKIA", b"ASIA", b"AIza", b"hf_", b"gho_", b"ghp_", b"ghs_", b"ghu_", b"github_pat_",
    b"sk-", b"k_live_", b"xoxb-", b"xoxp-", b"glpat-", b"Bearer ", b"hooks.slack", b".eyJ",
    b"word=", b"WORD=", b"wd=", b"WD=", b"key=", b"Key=", b"KEY=",
)
"""Each form above and below has one of these. A search for them is much faster than one for the forms."""
# fmt: on
_CONNECTION_PASSWORD = re.compile(r"""=[^\s=;(),]+[ ;&](?:password|pwd|accountkey)=(?![$%<?*])[^\s;&"'{]+""", re.I)
_ASSIGNMENT = re.compile(
    r"""(?<![\w-])(?P<name>[\w-]{3,64}+)
    (?:["']?\]?[ \t]*(?::[ \t]*str[ \t]*)?[:=](?!=)|(?P<default>["'],))[ \t]*
    (?=(?P<quote>["'])(?P<quoted>[^\n]{0,256}?)(?P=quote)|(?P<bare>[^\s"']{1,256}+)[ \t\r]*(?:\#|$))""",
    re.VERBOSE | re.MULTILINE,
)
_VARIABLE_LOOKUP = re.compile(r"(getenv|environ\.get|environ\.setdefault)\(\s*[\"']$")
_PRINTABLE_NAME = re.compile(r"[A-Za-z_][\w.-]{0,63}")

_SENSITIVE_NAME = re.compile(
    r"key|secret|token|pass|pwd|credential|auth|salt|dsn|private|(?<![a-z])(pin|pw)|cert|hook", re.IGNORECASE
)
_SETTING_NAME = re.compile(r"(max|min|num|n)_\w+|\w+_(dir|path|file|folder|size|length|limit)|\w*tokenizer\w*", re.I)
_NUMBERS = re.compile(r"[\[(]?(-?\d{0,9}\.?\d{1,17}(e-?\d+)?(, ?)?)+[\])]?|true|false|none|null|", re.IGNORECASE)
_WORDS = re.compile(r"~?(?:[A-Za-z]{1,16}+|\d{1,8}+|[/._,: -])++")
_MAX_WORD_CHARACTERS = 24
_MAX_CHARACTER_CLASS_CHANGES = 5


def is_harmless(name: str, value: str) -> bool:
    """Return whether a setting is surely no secret: a number, a short word or a path, under no secret's name."""
    if has_sensitive_name(name):
        return False
    if _NUMBERS.fullmatch(value):
        return True
    if not _WORDS.fullmatch(value) or _KNOWN_FORMS.search(value):
        return False
    return all(map(_is_word, value.split("/")))


def has_sensitive_name(name: str) -> bool:
    """Return whether the name of a setting could be that of a secret."""
    return _SENSITIVE_NAME.search(name) is not None and _SETTING_NAME.fullmatch(name) is None


def _is_word(text: str) -> bool:
    """A generated key changes between letters and digits far more often than a name does."""
    changes = len(re.findall(r"(?<=[a-z])[A-Z\d]|(?<=\d)[A-Za-z]", text))
    return len(text) <= _MAX_WORD_CHARACTERS and changes <= _MAX_CHARACTER_CLASS_CHANGES


def _is_named_credential(name: str, value: str) -> bool:
    if _PASSWORD_NAME.search(name):
        is_label = _INTENT_NAME.search(name) and not re.search(r"\d", value)  # as in a table of a support desk
        is_working_folder = name == "PWD" and value.startswith("/")
        return not (is_label or is_working_folder or _REFERENCE.fullmatch(value))
    if _SIGNING_KEY_NAME.search(name) and not _KEY.fullmatch(value):
        is_stand_in = _REFERENCE.fullmatch(value) or _EXAMPLE_VALUE.search(value)
        return len(value) >= _MIN_KEY_CHARACTERS and not is_stand_in
    if not _KEY.fullmatch(value):
        return False
    is_generated_constant = name.endswith("KEY") and not _is_word(value) and not is_harmless("", value)
    return is_generated_constant or _KEY_NAME.search(name) is not None


def _to_text(value: object) -> str:
    if isinstance(value, str | bytes) and len(value) <= _MAX_CHARACTERS:
        return value if isinstance(value, str) else value.decode("latin-1")
    return ""


class CredentialScan:
    """Searches texts for credentials, and collects the names of those among some objects."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        """The credentials of `environment` are also recognized under other names, and within other texts."""
        self._known = []
        for name, value in environment.items():
            # A password such as "postgres" is also a word of the code.
            is_distinctive = len(value) >= _MIN_KEY_CHARACTERS and not re.fullmatch(r"[a-z_/.-]{,16}", value)
            if is_distinctive and _is_named_credential(name, value):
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
            is_credential = _is_named_credential(name, text) or self._has_key(text)
            if is_credential and not self._has_key(name):
                self._names.add(name)
                self._named_values.add(text)

    def add_value(self, value: object, place: str) -> None:
        """Check a value that may have no name. `place` describes it then."""
        text = _to_text(value)
        if self._has_key(text):
            self._places.setdefault(text, place)

    def add_source(self, source: str, place: str) -> None:
        """Check the code of a function, in which a local variable or a keyword may name a literal."""
        for match in _find_assignments(source, needs_quotes=True):
            self._places.setdefault(match["quoted"], place)

    def list_names(self) -> set[str]:
        """Return the name or the place of each credential."""
        return self._names | {place for text, place in self._places.items() if text not in self._named_values}

    def find_line(self, file: IO[bytes], suffix: str) -> int | None:
        """Return the number of the first line of a file that has a credential. A pickle or a table may have one too."""
        content = file.read(-1 if suffix == ".py" else _SMALL_FILE_BYTES)
        if len(content) == _SMALL_FILE_BYTES and suffix != ".py":
            return self._find_line_in_chunks(content, file)
        text = content.decode("latin-1")
        positions = list(self._find_keys(text))
        is_configuration = len(text) <= MAX_CONFIGURATION_CHARACTERS and suffix not in _PROSE_SUFFIXES
        if "\0" not in text and (is_configuration or suffix == ".py"):
            positions += (match.start() for match in _find_assignments(text, needs_quotes=suffix in _QUOTED_SUFFIXES))
        return text.count("\n", 0, min(positions)) + 1 if positions else None

    def _find_line_in_chunks(self, start: bytes, file: IO[bytes]) -> int | None:
        """Search a file that may have gigabytes of weights. `start` has been read from it."""
        anchors = [*_ANCHORS, *(known.encode("latin-1", "replace") for known in self._known)]
        chunk = start
        line = 1
        while True:
            if any(anchor in chunk for anchor in anchors):
                position = min(self._find_keys(chunk.decode("latin-1")), default=None)
                if position is not None:
                    return line + chunk.count(b"\n", 0, position)
            following = file.read(_CHUNK_BYTES)
            if not following:
                return None
            line += chunk[:-_OVERLAP_BYTES].count(b"\n")
            chunk = chunk[-_OVERLAP_BYTES:] + following

    def _find_keys(self, text: str) -> Iterator[int]:
        """Yield the positions of the credentials that need no name to be recognized."""
        for pattern in (_KNOWN_FORMS, _CONNECTION_PASSWORD):
            yield from (match.start() for match in pattern.finditer(text))
        yield from (text.index(known) for known in self._known if known in text)

    def _has_key(self, text: str) -> bool:
        return len(text) >= _MIN_KEY_CHARACTERS and next(self._find_keys(text), None) is not None


def _find_assignments(text: str, *, needs_quotes: bool) -> Iterator[re.Match[str]]:
    """Yield the places at which code or a configuration gives a secret's name a literal value.

    Args:
        needs_quotes: Whether a bare value is an expression or a number, as in Python and in JSON.
    """
    for match in _ASSIGNMENT.finditer(text):
        if needs_quotes and not match["quote"]:
            continue
        if match["default"] and not _VARIABLE_LOOKUP.search(text, max(0, match.start() - 40), match.start()):
            continue
        if _is_named_credential(match["name"], match["quoted"] or match["bare"] or ""):
            yield match
