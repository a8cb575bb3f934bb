"""Parameters that are unknown, but look like a known one; others pass, as the protocol has it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from itertools import islice
from typing import Any

_MAX_CHECKED_PARAMETERS = 16
"""Parameters of a request that are looked at for misspelt names: it takes as long as the rest of a small request."""
REQUEST_PARAMETERS = frozenset(
    {
        "binary_data_output",
        "cascade",
        "classes",
        "deadline",
        "disagreement",
        "min_members",
        "priority",
        "return_members",
        "timeout",
    }
    | {"sequence_end", "sequence_id", "sequence_start"}  # Triton's, which say nothing here
)
_OUTPUT_PARAMETERS = frozenset(
    {"binary_data", "classification", "shared_memory_byte_size", "shared_memory_offset", "shared_memory_region"}
)


def suggest_parameters(parameters: Mapping[str, Any], outputs: Iterable[Mapping[str, Any]]) -> str | None:
    """A hint for the client, if there is something to say.

    Args:
        parameters: Of the request.
        outputs: That it asks for, with parameters of their own.
    """
    asked = [(parameters, REQUEST_PARAMETERS)] if not parameters.keys() <= REQUEST_PARAMETERS else []
    for output in outputs:
        if (given := output.get("parameters")) and not given.keys() <= _OUTPUT_PARAMETERS:
            asked.append((given, _OUTPUT_PARAMETERS))
    if not asked:
        return None
    unknown = ((name, known) for given, known in asked for name in given if name not in known)
    near = {
        name: close[0]
        for name, known in islice(unknown, _MAX_CHECKED_PARAMETERS)
        if (close := get_close_matches(name[:64], known, 1, 0.85))
    }
    return "; ".join(f"parameter '{name[:64]}' is unknown: '{close}'?" for name, close in near.items()) or None
