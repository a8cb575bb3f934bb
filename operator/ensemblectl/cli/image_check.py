"""The program that `push` runs inside an image. It reads an ensemble's archive, and prints a `CheckReport`."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.config.transforms.functions import REHEARSAL_VARIABLE
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.data.versions.installed import read_installed_versions
from ensemble_runtime.errors import EnsembleError, VerificationError
from ensemblectl.checking.verify.members import start_server
from ensemblectl.checking.verify.stored.saved import read_current_results, verify_saved
from ensemblectl.cluster.push.images.check import MANIFEST_FILE, CheckReport
from ensemblectl.errors import RuntimeEndedError
from ensemblectl.util.manifests.files import read_manifest


def run_stored_check(manifest: Manifest) -> str:
    """Start a replica, which checks its samples, and describe what was compared.

    Raises:
        EnsembleError: It does not start, or its results differ.
    """
    spec = manifest.ensemble.spec
    options = find_functions_options(spec)
    external_paths = options.external_paths if options else ()
    for path in external_paths:
        if not Path(path).exists():
            return f"was not started, because only a pod has {path}"
    saved = read_current_results(spec)
    if saved is None:
        with start_server(manifest, checks_samples=True):
            return "starts with its stored check" if spec.verification else "starts, but has no samples to compare"

    report = verify_saved(manifest, saved, tolerance=None)
    if report.is_mismatch:
        raise VerificationError("; ".join(report.describe_mismatches()))
    return "returns the results of `save`" if report.saved else "starts, but its stored results depend on the date"


def main() -> None:
    """Check the archive on standard input."""
    os.environ[REHEARSAL_VARIABLE] = "1"
    folder = Path(tempfile.mkdtemp())
    subprocess.run(["tar", "--extract", "--file=-", "--directory", folder], check=True)
    report = CheckReport(versions=read_installed_versions())
    try:
        report.outcome = run_stored_check(read_manifest(folder / MANIFEST_FILE))
    except RuntimeEndedError:
        pass  # the runtime has printed the cause
    except EnsembleError as error:
        print(error, file=sys.stderr)
    print(f"\n{report.model_dump_json()}")


if __name__ == "__main__":
    main()
