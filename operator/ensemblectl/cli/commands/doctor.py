"""`ensemblectl doctor`."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from rich.text import Text

from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.cluster.doctor.machine import check_machine
from ensemblectl.cluster.doctor.rendering import format_findings


def run_doctor(file: Path | None, output: OutputFormat, *, serve: bool = False) -> int:
    """Print the result of each check, and return 1 if any found an error.

    Raises:
        ManifestError: The manifest is invalid.
    """
    findings = check_machine(file, serve=serve)
    errors = sum(finding.status == "error" for finding in findings)
    document = {"errors": errors, "checks": [asdict(finding) for finding in findings]}
    emit(output, document, lambda: Text(format_findings(findings)))
    return int(errors > 0)
