"""`ensemblectl doctor`."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from rich.text import Text

from ensemble_runtime.config.gpu_support import Finding
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.local.doctor import check_machine


def run_doctor(file: Path | None, output: OutputFormat) -> int:
    """Print the result of each check, and return 1 if any found an error.

    Raises:
        ManifestError: The manifest is invalid.
    """
    findings = check_machine(file)
    errors = sum(finding.status == "error" for finding in findings)
    emit(output, {"errors": errors, "checks": [asdict(finding) for finding in findings]}, lambda: _render(findings))
    return int(errors > 0)


def _render(findings: list[Finding]) -> Text:
    """Format plain lines, which survive being pasted into a bug report."""
    lines = []
    for finding in findings:
        lines.append(f"{finding.status:<8}{finding.check}: {finding.detail}")
        lines += [f"{'':<8}remedy: {finding.remedy}"] if finding.remedy else []
    errors, warnings = (sum(finding.status == status for finding in findings) for status in ("error", "warning"))
    return Text("\n".join([*lines, "", f"errors: {errors}, warnings: {warnings}"]))
