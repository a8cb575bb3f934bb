"""Finds the invisible mistakes of a manifest that was pasted from a web page or a chat, which YAML does not name."""

from __future__ import annotations

import re
from collections.abc import Iterator

from ensemble_operator.api.document import Fault

_MISTAKES = (
    (re.compile(r"^ *(- +)?\t"), "got a tab in the indentation, expected spaces"),
    (
        re.compile(r"^ *(-|(- +)?[\w./-]+:)? *[\u00a0\u2007\u202f]"),
        "got a non-breaking space, expected an ordinary one; replace all of them",
    ),
    (re.compile(r"^ *(```|~~~)"), "got a Markdown code fence, expected only the YAML inside it; remove the fences"),
)


def find_pasting_faults(text: str) -> Iterator[Fault]:
    """Yield the first line with each kind of mistake. Such lines can be valid, so call this only for invalid text."""
    lines = text.split("\n")
    for pattern, message in _MISTAKES:
        number = next((number for number, line in enumerate(lines, 1) if pattern.match(line)), None)
        if number is not None:
            yield Fault((), message, number)
