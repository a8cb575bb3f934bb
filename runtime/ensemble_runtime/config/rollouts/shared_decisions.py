"""The results of autotuning that the operator passes from an ensemble's running pods to its new ones.

A key is a hash of everything that the decision depends on: the model's digest and settings, the device type, the CPU
model and the library versions. A pod therefore finds only the decisions that are valid for it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import islice

DECISIONS_VARIABLE = "ENSEMBLES_SHARED_DECISIONS"
"""The environment variable that holds the decisions, as a JSON object."""
MAX_DECISIONS = 256
"""Keeps the variable below Linux's limit of 128 KiB."""

_KEY = re.compile(r"[0-9a-f]{64}")
_ENGINES = re.compile(r"[A-Za-z0-9._,-]{1,256}")


def select_valid_decisions(document: object) -> dict[str, str]:
    """Return the well-formed entries of a JSON value from another process: the engines, by key."""
    if not isinstance(document, Mapping):
        return {}
    entries = islice(document.items(), MAX_DECISIONS)
    return {key: engines for key, engines in entries if _matches(_KEY, key) and _matches(_ENGINES, engines)}


def _matches(pattern: re.Pattern[str], value: object) -> bool:
    return isinstance(value, str) and pattern.fullmatch(value) is not None
