"""Formats findings as plain lines, which survive being pasted into a bug report."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config.capacity.gpu_support import Finding

_INDENT = 8


def format_finding(finding: Finding) -> str:
    """Return the status and the result, with any further lines and the remedy indented below."""
    lines = f"{finding.status:<{_INDENT}}{finding.check}: {finding.detail}".splitlines()
    if finding.remedy:
        lines.append(f"remedy: {finding.remedy}")
    return f"\n{' ' * _INDENT}".join(lines)


def format_findings(findings: Sequence[Finding]) -> str:
    """Return all findings, and the numbers of errors and warnings."""
    errors, warnings = (sum(finding.status == status for finding in findings) for status in ("error", "warning"))
    return "\n".join([*map(format_finding, findings), "", f"errors: {errors}, warnings: {warnings}"])
