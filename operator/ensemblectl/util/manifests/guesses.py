"""Records the guesses of `init` as comments in the manifest, where both its reader and `verify` find them. Pure.

A comment changes no revision, and every release accepts it. The user confirms a guess by deleting its line.
"""

from __future__ import annotations

from collections.abc import Sequence

_PREFIX = "# guess: "


def record_guesses(manifest: str, guesses: Sequence[str]) -> str:
    """Return the text of a manifest with a comment for each guess."""
    if not guesses:
        return manifest
    lines = ["# Check each guess, and then delete its line; `verify --strict` fails until then."]
    for guess in guesses:
        lines.append(_PREFIX + "".join(character if character.isprintable() else " " for character in guess))
    return "\n".join([*lines, manifest])


def list_guesses(manifest: str) -> list[str]:
    """Return the guesses that the text of a manifest still has."""
    return [line.removeprefix(_PREFIX) for line in manifest.splitlines() if line.startswith(_PREFIX)]
