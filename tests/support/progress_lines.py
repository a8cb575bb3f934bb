"""The lines that a command logs only if a step takes long, which depends on the machine's load."""

from __future__ import annotations

import re


def drop_progress(text: str) -> str:
    """Return a command's messages without its progress lines."""
    return re.sub(r"(?m)^.* \(after \d+ s\)\n", "", text)
