"""Console-script entry points. Each names the extra to install if a dependency is missing."""

from __future__ import annotations

from ensemble_runtime.util.optional_dependencies import run_main
from ensemble_runtime.util.trust import trust_private_authorities


def ensemblectl() -> None:
    """Run `ensemblectl`."""
    trust_private_authorities()  # scoring pods run this command
    run_main("ensemble_operator.cli.main", "ensemblectl")


def kubectl_ensemble() -> None:
    """Run `kubectl ensemble`."""
    run_main("ensemble_operator.cli.kubectl", "kubectl ensemble")


def ensemble_operator() -> None:
    """Run the operator."""
    run_main("ensemble_operator.controller.__main__", "ensemble-operator")
