"""`ensemblectl doctor`, which checks this machine."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from ensemblectl.cli.options import OutputOption, TrainingEnvOption, select_environment
from ensemblectl.cli.output import OutputFormat, emit


def doctor(
    file: Annotated[
        Path | None, typer.Argument(metavar="[MANIFEST]", help="Also compare its engines with the reference models.")
    ] = None,
    serve: Annotated[
        bool,
        typer.Option(
            "--serve", help="Also serve a built-in ensemble on each GPU type, and compare its results with a CPU's."
        ),
    ] = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
) -> None:
    """Check this machine's platform, GPU driver, libraries and shared memory.

    Prints a remedy for each problem, and exits with 1 if it found an error. Attach the output to a bug report.

    [bold]Examples[/]

        ensemblectl doctor

        ensemblectl doctor --serve

        ensemblectl doctor ensemble.yaml
    """
    select_environment(file, training_env)
    raise typer.Exit(run_doctor(file, output, serve=serve))


def run_doctor(file: Path | None, output: OutputFormat, *, serve: bool = False) -> int:
    """Print the result of each check, and return 1 if any found an error.

    Raises:
        ManifestError: The manifest is invalid.
    """
    from rich.text import Text

    from ensemblectl.cluster.doctor.machine import check_machine
    from ensemblectl.cluster.doctor.rendering import format_findings

    findings = check_machine(file, serve=serve)
    errors = sum(finding.status == "error" for finding in findings)
    document = {"errors": errors, "checks": [asdict(finding) for finding in findings]}
    emit(output, document, lambda: Text(format_findings(findings)))
    return int(errors > 0)
