"""Compares a server of a saved program with that program's own code on this machine, on the same records."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.results import PairedValues
from ensemble_runtime.commands.messages.own_code import OwnCodeRequest, format_result_key
from ensemble_runtime.commands.table import OWN_CODE
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.transforms.spec import (
    find_functions_options,
    list_gpu_bound_members,
    list_module_members,
    list_varying_keys,
)
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import Arrays, predict
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.data.item_rows import describe_chain, write_items
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import progress

_UNLIMITED_BYTES = 2**62


def read_program_spec(address: str) -> EnsembleSpec:
    """Return the spec of a saved program whose records may be repeated.

    Raises:
        EnsembleError: The address is not the manifest of one.
    """
    if "://" in address:
        raise DataError("--own-code: got a URL, expected the manifest of the saved folder; pass that, and --port")
    spec = read_manifest(Path(address)).ensemble.spec
    options = find_functions_options(spec)
    if options is None or not options.predict:
        raise DataError(f"--own-code: {address} has no saved `predict` that calls its models itself; omit the flag")
    if options.side_effects:
        raise DataError("--own-code: the saved program has side effects, and a loop repeats records; omit the flag")
    return spec


def compare_with_own_code(
    spec: EnsembleSpec, server: ServedModel, records: Arrays, *, rows: int, processes: int, seconds: float
) -> dict[str, Any]:
    """Return the rates of the own code in one and in several processes, and how far the server's results differ.

    Raises:
        EnsembleError: The program or the server fails on a record.
    """
    served = predict(server, records, rows_per_request=1, parameters={}).outputs
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder, progress() as bar:
        bar.add_task("running the own code", total=None, detail="")
        request = OwnCodeRequest(
            **dict(describe_chain(spec)),
            batches=write_items(spec, records, Path(folder), max_bytes=_UNLIMITED_BYTES).batches,
            rows=rows,
            processes=processes,
            seconds=seconds,
            has_gpu=_can_use_gpu(spec),
            results=Path(folder, "results.npz"),
        )
        rates = [rate.model_dump(by_alias=True) for rate in run_runtime_command(OWN_CODE, request)]
        with np.load(request.results) as own_results:
            differences = _measure_differences(spec, own_results, served, len(next(iter(records.values()))))

    finite = list(filter(math.isfinite, differences))
    return {
        "rates": rates,
        "comparedRecords": len(differences),
        "largestDifference": max(finite, default=None),
        "unequalRecords": len(differences) - len(finite),
    }


def _can_use_gpu(spec: EnsembleSpec) -> bool:
    """The own code may use a GPU even if the server may not, which then shows in their ratio."""
    has_torch_code = bool(list_module_members(spec) or list_gpu_bound_members(spec))
    return has_torch_code and any(device.kind is DeviceKind.GPU for device in discover_local_devices(1))


def _measure_differences(
    spec: EnsembleSpec, own_results: Mapping[str, Any], served: Mapping[str, Sequence[Any] | Any], count: int
) -> list[float]:
    """Return each record's largest absolute difference. It is infinite if a text, a key or a length differs."""
    differences = [0.0] * count
    for output in spec.request_signature.outputs:
        if output.name not in served:
            continue
        for record in range(count):
            paired = PairedValues(output.name, is_json=output.is_json, varying=list_varying_keys(spec, output.name))
            own = own_results[format_result_key(record, output.name)]
            if output.is_file:  # a client gets it as `bytes`
                own = np.array(own.tobytes())
            paired.add(record, own, served[output.name][record])
            differences[record] = max(differences[record], paired.compare(tolerances.FP32).largest_difference)
    return differences
