"""The operator's console script, and the released paths of the toolkit's scripts."""

from __future__ import annotations

from ensemble_runtime.util.optional_dependencies import run_main
from ensemblectl.__main__ import ensemblectl, kubectl_ensemble

__all__ = ["ensemble_operator", "ensemblectl", "kubectl_ensemble"]


def ensemble_operator() -> None:
    """Run the operator."""
    run_main("ensemble_operator.controller.__main__", "ensemble-operator")
