"""The interface of an integration's evaluator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from rich.console import RenderableType

from ensemble_operator.api.manifest import Manifest
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions


@dataclass(frozen=True)
class EvaluatorResult:
    """The results that `evaluate` prints and writes."""

    document: Mapping[str, object]
    """The report for `--output json` and `yaml`, with only JSON types."""
    render: Callable[[], RenderableType]
    """Returns the report for a terminal."""
    write: Callable[[Path], None]
    """Edits the manifest's file for `--write`, after the report has been printed."""


Evaluator = Callable[[Manifest, EvaluateOptions], EvaluatorResult]
"""Raises a `DataError` for each option that it does not apply."""
