"""Compares an ensemble from `save` with the results that plain Python returned for its sample."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.config.tolerances import Tolerance
from ensemble_runtime.config.transforms.functions import RESULTS_ROLE
from ensemble_runtime.config.transforms.spec import find_results_key
from ensemble_runtime.functions.results import Case, compare_results, compute_fingerprint, read_results
from ensemble_runtime.functions.structures import to_array
from ensemblectl.client.files import to_object_array
from ensemblectl.client.inference import predict
from ensemblectl.local.models import fetch_transform_file
from ensemblectl.local.private_server import OfflineServer
from ensemblectl.messages import progress
from ensemblectl.verify.members import find_loosest_tolerance

CHANGED = "the members, weights or functions have changed since `save`, so its results do not apply"


def has_saved_results(spec: EnsembleSpec) -> bool:
    """Return whether a manifest names results of `save`."""
    return find_results_key(spec.transforms) is not None


def read_saved_cases(spec: EnsembleSpec) -> Sequence[Case]:
    """Return the stored cases, or none if there are none that apply to the ensemble as it is now.

    Raises:
        EnsembleError: The file is missing or damaged.
    """
    if not has_saved_results(spec):
        return ()
    assert spec.transforms is not None
    stored = read_results(fetch_transform_file(spec.transforms[0], RESULTS_ROLE))
    return stored.cases if stored.fingerprint == compute_fingerprint(spec) else ()


def remove_saved_results(manifest: Manifest) -> Manifest:
    """Return the manifest without the file, with which a mismatch would keep the server from starting."""
    spec = manifest.ensemble.spec
    if not has_saved_results(spec):
        return manifest
    first, *others = spec.transforms or ()
    files = {role: file for role, file in (first.files or {}).items() if role != RESULTS_ROLE}
    return update_spec(manifest, transforms=(first.model_copy(update={"files": files}), *others))


def compare_with_saved(server: OfflineServer, cases: Sequence[Case], tolerance: float | None) -> list[Comparison]:
    """Request the results of the cases, and compare them. `tolerance` replaces that of the least exact member."""
    if not cases:
        return []
    served = []
    with progress() as bar:
        task = bar.add_task("comparing with `save`", total=len(cases), detail="")
        for case in cases:
            inputs = _to_request(case, server.spec)
            served.append(predict(server.model, inputs, rows_per_request=server.request_rows, parameters={}).outputs)
            bar.update(task, advance=1)
    return compare_results(cases, served, find_loosest_tolerance(server) if tolerance is None else Tolerance(tolerance))


def _to_request(case: Case, spec: EnsembleSpec) -> dict[str, NDArray[Any]]:
    inputs = {}
    for tensor in spec.request_signature.inputs:
        values = case.inputs[tensor.name]
        inputs[tensor.name] = to_object_array(file.tobytes() for file in values) if tensor.is_file else to_array(values)
    return inputs
