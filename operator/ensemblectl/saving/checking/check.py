"""Checks a draft in new processes, because the user's own process hides what a pickle lacks.

`ensemblectl verify` serves the folder from another directory. Functions that build sets also run under several hash
seeds: a result that follows the order of a set would fail the stored check of only some replicas.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ensemble_runtime.checks.comparison import Comparison, StepMismatch
from ensemblectl.data.item_rows import describe_chain
from ensemblectl.saving.checking.isolation import Isolation, prepare_python
from ensemblectl.saving.checking.trial import TrialRequest, run_trial
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.folder import MANIFEST, SAMPLES
from ensemblectl.util.manifests.files import read_manifest

_MESSAGE_LINES = 12
_CAUSES = (
    "it may read a file's name, the process or its environment, a global that has changed since, or the order of a "
    "set, or it may depend on the number of threads, as k-nearest neighbors do unless they use algorithm='ball_tree'"
)

_HASH_SEEDS = range(1, 7)
"""Two strings have the same order under all of them once in 32 saves, and three strings almost never."""


class ServerCheckError(SaveError):
    """The server does not reproduce the stored results."""

    def __init__(self, message: str, records: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.records = records
        """The positions of the stored records that differ. It is empty if the server or a request has failed."""


class TooManyFlipsError(ServerCheckError):
    """Every step matches, but the members' rounding changes more results than are near a boundary."""

    def __init__(self, flips: Comparison) -> None:
        super().__init__(
            f"the served result is not that of plain Python: {flips.describe()}, although every step matches; "
            "`combine` or the rule amplifies the members' rounding, so round their outputs in `combine`",
            flips.mismatched_rows,
        )
        self.flips = flips


@dataclass(frozen=True)
class ServerCheck:
    """The outcome of a comparison that has found no fault."""

    largest_difference: float | None
    """Without the flips. It is None if the results were not compared, because of `dated_steps` or side effects."""
    flips: Sequence[Comparison] = ()
    dated_steps: Sequence[StepMismatch] = ()
    """The steps that read the clock, and differ."""
    devices: Sequence[str] = ()
    speedups: Mapping[str, float] = field(default_factory=dict)
    """By member; see `SaveReport.speedups`."""
    estimators: Sequence[str] = ()


def describe_faulty_steps(steps: Sequence[StepMismatch]) -> ServerCheckError:
    """Return the error that names the first of these steps."""
    records: set[int] = set()
    for step in steps:
        records.update(step.records)
    message = f"in the server, {steps[0].step} differs from plain Python: {steps[0].cause}; {_CAUSES}"
    return ServerCheckError(message, sorted(records))


def verify_in_new_process(manifest: Path, isolation: Isolation | None = None) -> ServerCheck:
    """Start a replica, and compare its results with the stored ones.

    Raises:
        SaveError: The platform has no server.
        VerificationError: The ensemble does not start, or its results differ.
    """
    if sys.platform != "linux":
        raise SaveError("the server needs Linux; pass verify=False, and run `ensemblectl verify` in a container")
    arguments = ["-m", "ensemblectl", "verify", str(manifest.absolute()), "--output", "json"]
    command, environment = prepare_python(arguments, manifest.parent, isolation)
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as elsewhere:
        done = subprocess.run(
            command, cwd=elsewhere, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )
    try:
        report = json.loads(done.stdout)
        comparisons = list(map(_read_comparison, report.get("saved", ())))
    except ValueError:
        cause = "\n".join(done.stderr.strip().splitlines()[-_MESSAGE_LINES:])
        raise ServerCheckError(
            f"the saved ensemble does not serve from a new process in another directory:\n{cause}"
        ) from None
    steps = list(map(StepMismatch.model_validate, report.get("steps", ())))
    faulty = [step for step in steps if not step.reads_clock]
    if faulty:
        raise describe_faulty_steps(faulty)
    for comparison in comparisons:
        if comparison.is_mismatch:
            raise TooManyFlipsError(comparison)
    largest = max((comparison.largest_difference for comparison in comparisons), default=None)
    flips = list(map(_read_comparison, report.get("flips", ())))
    observed = {key: report[key] for key in ("devices", "speedups", "estimators") if key in report}
    return ServerCheck(largest, flips, steps, **observed)


def _read_comparison(document: dict[str, Any]) -> Comparison:
    if document["largestDifference"] is None:  # JSON has no infinity
        document = document | {"largestDifference": math.inf}
    return Comparison.model_validate(document)


def check_hash_seeds(draft: Path, isolation: Isolation | None) -> None:
    """Run the stored functions under several hash seeds, and raise `SaveError` if the outcome varies."""
    spec = read_manifest(draft / MANIFEST).ensemble.spec
    if not spec.transforms:
        return
    request = TrialRequest(ensemble=describe_chain(spec), samples=(draft / SAMPLES).absolute(), members=set())
    outcomes = (run_trial(request, isolation, PYTHONHASHSEED=str(seed)) for seed in _HASH_SEEDS)
    first = next(outcomes)
    for outcome in outcomes:
        steps = first.failures.keys() ^ outcome.failures.keys()
        if steps:
            raise SaveError(
                f"the result of {min(steps)} depends on the hash seed, which differs in each process; where your "
                "code iterates over a set, use `sorted(values)` or `dict.fromkeys(values)`"
            )
