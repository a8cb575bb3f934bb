"""Decides how the environment variables that the user's code reads reach a server.

A value that is surely no secret becomes a default in the manifest. Any other variable is required by its name alone.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from fnmatch import fnmatchcase

from ensemble_operator.api.pod_fields import is_reserved_variable
from ensemblectl.saving.packing.credentials import has_sensitive_name, is_harmless
from ensemblectl.saving.reading.project import Variables

# fmt: off
_PROCESS_VARIABLES = (
    "_", "PWD", "OLDPWD", "PATH", "TMPDIR", "TEMP", "TMP", "SHELL", "LOGNAME", "HOSTNAME", "VIRTUAL_ENV", "PYTHONPATH",
    "PYTHONHASHSEED", "LD_*",
)
# fmt: on


def is_process_variable(name: str) -> bool:
    """Return whether a variable describes the process or its machine, so that the server has its own."""
    return is_reserved_variable(name) or any(fnmatchcase(name, pattern) for pattern in _PROCESS_VARIABLES)


def classify_variables(values: Mapping[str, str]) -> Variables:
    """Return the variables of a program that reads these."""
    defaults = {}
    required = []
    for name, value in sorted(values.items()):
        if is_process_variable(name):
            continue
        path = value.removeprefix("file://")
        is_path = path.startswith("/") and os.path.exists(os.path.dirname(path))  # noqa: PTH110, PTH120 - any text
        if not value or is_harmless(name, value) or (is_path and not has_sensitive_name(name)):
            defaults[name] = value
        else:
            required.append(name)
    return Variables(defaults, tuple(required))
