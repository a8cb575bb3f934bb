"""The names of removed engines, which stored manifests may still pin or disable."""

from __future__ import annotations

from fnmatch import fnmatchcase

_SUCCESSORS = {"trees.cpu.bitmask": "trees.cpu.numba"}


def migrate_engine_pattern(pattern: str) -> str:
    """Return the successor of the removed engine that a pattern matches, unless the pattern matches that too."""
    for removed, successor in _SUCCESSORS.items():
        if fnmatchcase(removed, pattern) and not fnmatchcase(successor, pattern):
            return successor
    return pattern
