"""Console-script entry points. Each names the extra to install if a dependency is missing."""

from __future__ import annotations

from ensemble_runtime.util.optional_dependencies import run_main
from ensemble_runtime.util.trust import trust_private_authorities


def ensemblectl() -> None:
    """Run `ensemblectl`."""
    trust_private_authorities()  # scoring pods run this command
    run_main("ensemblectl.cli.main", "ensemblectl")


def kubectl_ensemble() -> None:
    """Run `kubectl ensemble`."""
    run_main("ensemblectl.cli.kubectl", "kubectl ensemble")


if __name__ == "__main__":
    ensemblectl()
