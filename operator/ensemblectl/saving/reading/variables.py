"""Describes the environment variables of saved code; see `packing.capture.variables`. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ensemblectl.util.messages import format_names

_MAX_LISTED = 20


@dataclass(frozen=True)
class Variables:
    """See `FunctionsOptions.variables` and `required_variables`."""

    defaults: Mapping[str, str] = field(default_factory=dict)
    required: tuple[str, ...] = ()

    def dump_options(self) -> dict[str, Any]:
        """Return the options of the transform."""
        options = {"variables": dict(self.defaults), "requiredVariables": list(self.required)}
        return {name: value for name, value in options.items() if value}

    def describe(self) -> list[str]:
        """Return the lines of the report."""
        lines = []
        if self.defaults:
            lines.append(f"variables with a default in the manifest: {format_names(self.defaults, _MAX_LISTED)}")
        if self.required:
            names = format_names(self.required, _MAX_LISTED)
            lines.append(f"variables that may be secret, and that the server's environment must have: {names}")
        return lines
