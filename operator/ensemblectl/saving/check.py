"""Has `ensemblectl verify` serve a saved folder from a new process, in another directory."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ensemblectl.saving.errors import SaveError

_MESSAGE_LINES = 12
_CAUSES = (
    "a function may read a file's name, the time or a global that has changed since, or it may turn the rounding of a "
    "member into another decision"
)


class VerificationError(SaveError):
    """The server does not reproduce the stored results."""

    def __init__(self, message: str, records: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.records = records
        """The positions of the stored records that differ. It is empty if the server or a request has failed."""


def verify_in_new_process(manifest: Path) -> float:
    """Return the largest difference between the served results and the stored ones.

    Raises:
        SaveError: The platform has no server.
        VerificationError: The ensemble does not start, or its results differ.
    """
    if sys.platform != "linux":
        raise SaveError("the server needs Linux; pass verify=False, and run `ensemblectl verify` in a container")
    # Without -P, the working directory would be importable.
    command = [sys.executable, "-P", "-m", "ensemblectl", "verify", str(manifest.absolute()), "--output", "json"]
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as elsewhere:
        done = subprocess.run(command, cwd=elsewhere, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    try:
        comparisons = json.loads(done.stdout)["saved"]
    except (ValueError, KeyError):
        cause = "\n".join(done.stderr.strip().splitlines()[-_MESSAGE_LINES:])
        raise VerificationError(
            f"the saved ensemble does not serve from a new process in another directory:\n{cause}"
        ) from None
    for comparison in comparisons:
        if comparison["isMismatch"]:
            rows = comparison["mismatchedRows"]
            records = f"{len(rows)} of {comparison['rows']} records"
            message = f"the served '{comparison['output']}' differs from plain Python in {records}; {_CAUSES}"
            raise VerificationError(message, rows)
    return max(float(comparison["largestDifference"] or 0) for comparison in comparisons)
