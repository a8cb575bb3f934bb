"""Rejects functions whose results follow the order of a set. Some replicas would fail their stored check."""

from __future__ import annotations

from pathlib import Path

from ensemblectl.data.item_rows import describe_chain
from ensemblectl.saving.checking.dependencies.trial import TrialRequest, run_trial
from ensemblectl.saving.checking.isolation import Isolation
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.writing.folder import MANIFEST, SAMPLES
from ensemblectl.util.manifests.files import read_manifest

_HASH_SEEDS = range(1, 7)
"""Two strings have the same order under all of them once in 32 saves, and three strings almost never."""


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
