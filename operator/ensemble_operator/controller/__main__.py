"""Entry point of the operator: ``python -m ensemble_operator.controller``."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from importlib.metadata import version

from ensemble_operator.controller.main import run
from ensemble_operator.controller.settings import Settings, describe_settings
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.optional_dependencies import reduce_garbage_collection


def main() -> None:
    """Run the operator until SIGTERM or SIGINT, and exit with the error's code on failure."""
    _build_parser().parse_args()
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # for the planning process; see `run_main`
    reduce_garbage_collection()
    try:
        asyncio.run(run(Settings.from_environment(os.environ)))
    except EnsembleError as error:
        sys.stderr.write(f"ensemble-operator: {error}\n")
        sys.exit(error.exit_code)


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="ensemble-operator",
        description="Kubernetes operator for InferenceEnsembles, configured by these environment variables:",
        epilog=describe_settings(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=version("ensemblectl"))
    return parser


if __name__ == "__main__":
    main()
