"""The functions that `save` gets as `predict`. The peer imports this module, so it imports no library."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class UnchangedFunction:
    """A function that calls its models itself, so the peer can only call it for each record."""

    members: dict[str, Any]
    function: Callable[[dict[str, Any]], Any]

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        return {"members": self.members, "predict": self.function}

    def predict(self, records: Sequence[dict[str, Any]], *, catboost_threads: int = -1) -> list[Any]:
        """Call the function for each record."""
        return [self.function(record) for record in records]


@dataclass(frozen=True)
class ProjectFunction:
    """The function of a project's `infer.py`. Loading its pickle imports that, and gives an `UnchangedFunction`."""

    folder: Path

    def __reduce__(self) -> tuple[Any, ...]:
        return import_project, (self.folder,)


def import_project(folder: Path) -> UnchangedFunction:
    """Import a project as Python would in its folder."""
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    infer = importlib.import_module("infer")
    return UnchangedFunction({}, infer.predict)
