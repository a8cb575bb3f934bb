"""Gives a process the environment variables that saved functions read."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from ensemble_runtime.errors import ManifestError


def apply_variables(defaults: Mapping[str, str], required: Iterable[str]) -> None:
    """Set the defaults of the variables that this process lacks.

    Raises:
        ManifestError: A required variable is not set.
    """
    for name, value in defaults.items():
        os.environ.setdefault(name, value)
    missing = [name for name in required if name not in os.environ]
    if missing:
        raise ManifestError(
            f"{', '.join(missing)}: not set, but the saved code reads it; export it, or in a cluster add it to "
            "`placement.env`"
        )
