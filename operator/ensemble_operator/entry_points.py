"""The operator's console script."""

from __future__ import annotations

from ensemble_runtime.util.optional_dependencies import run_main


def ensemble_operator() -> None:
    """Run the operator."""
    run_main("ensemble_operator.controller.__main__", "ensemble-operator")
