"""Hands an ensemble and rows to the runtime's commands that run members without a server."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeGuard, TypeVar, cast

import numpy as np

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_runtime.commands.base import Command, Request
from ensemble_runtime.config import Cell, DeviceKind, RuntimeConfig, TensorSpec
from ensemble_runtime.errors import DataError, DeviceUnavailableError
from ensemblectl.checking.tuning.commands import RecallRequest
from ensemblectl.checking.tuning.report import NoReport, TrialProgress, TrialReport
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.gateway.unknown_categories import describe_unknown_categories, flatten_counts
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.running.local.models import fetch_missing, restrict_to_working_gpus
from ensemblectl.running.local.planning import resolve_digests
from ensemblectl.util.messages import note_if_no_tty, progress, warn

_Report = TypeVar("_Report", bound=TrialReport)

MAX_ROW_BYTES = 2**30
"""The limit on the rows that are made of items."""


def prepare_request(config: RuntimeConfig, arrays: Mapping[str, Any], folder: Path) -> RecallRequest:
    """Fetch the models, write the rows into a folder, and return a request that names them.

    Raises:
        EnsembleError: A model is missing, a text is too long for the server, or the disk is full.
    """
    fetch_missing(config.members)
    for index, spec in enumerate(config.inputs):
        _save_input(folder, index, spec, arrays[spec.name])
    return RecallRequest(config=config, folder=folder, rows=len(next(iter(arrays.values()))))


def build_config(ensemble: InferenceEnsemble) -> RuntimeConfig:
    """Return a configuration in which each member has a cell on all devices of its fastest available type."""
    choice = ensemble.spec.devices
    found = [x for x in discover_local_devices(choice.cpu_cores_per_device) if x.kind in choice.effective_kinds]
    spec, devices = restrict_to_working_gpus(ensemble.spec, found)
    spec, digests = resolve_digests(spec)
    cells = []
    for member in spec.members:
        own = sorted((x for x in devices if x.kind in member.device_kinds), key=lambda x: x.kind is not DeviceKind.GPU)
        if not own:
            raise DeviceUnavailableError(
                f"member '{member.name}': optimize needs a CPU or a GPU of this machine; allow one in `devices.kinds`"
            )
        size = max(member.batch_sizes)
        cells += [Cell(device=x.name, member=member.name, batch_size=size) for x in own if x.type == own[0].type]
    return RuntimeConfig(
        name=ensemble.metadata.name,
        members=tuple(to_runtime_member(member, digests[member.name]) for member in spec.members),
        inputs=spec.inputs,
        outputs=spec.outputs,
        combination=spec.combination,
        devices=tuple(to_runtime_device(x) for x in devices if any(cell.device == x.name for cell in cells)),
        cells=tuple(cells),
    )


def drop_cascade(ensemble: InferenceEnsemble) -> InferenceEnsemble:
    """Return the ensemble without its cascade, so that every member runs on every row."""
    combination = ensemble.spec.combination.model_copy(update={"cascade": None})
    return ensemble.model_copy(update={"spec": ensemble.spec.model_copy(update={"combination": combination})})


def _save_input(folder: Path, index: int, spec: TensorSpec, array: Any) -> None:
    """Write the values of an input in one dimension, and for each row its shape and whether it has NaN.

    Raises:
        DataError: A text is too long for the server, or the disk is full.
    """
    if is_ragged(array):
        shapes, values = np.array([row.shape for row in array]), np.concatenate([row.ravel() for row in array])
    else:
        shapes, values = np.tile(np.array(array.shape[1:], np.int64), (len(array), 1)), array.ravel()
    if spec.text:
        texts = [x if isinstance(x, bytes) else str(x).encode(errors="replace") for x in values.tolist()]
        if (longest := max(map(len, texts))) > spec.itemsize:
            raise DataError(
                f"data '{spec.name}': got a text of {longest:,} bytes, expected at most {spec.itemsize:,}; "
                "raise the input's `maxBytes`"
            )
        values = np.array(texts, f"S{max(1, longest)}")
    try:
        np.save(folder / f"{index}.shapes.npy", shapes)
        np.save(folder / f"{index}.nan.npy", [values.dtype.kind == "f" and np.isnan(row).any() for row in array])
        np.save(folder / f"{index}.npy", values, allow_pickle=False)
    except OSError as error:
        raise DataError(f"cannot write the rows to {folder}: {error}; set TMPDIR to a larger disk") from error


def run_command(command: Command[Request, _Report | NoReport | TrialProgress], request: Request) -> _Report | None:
    """Run a command of the runtime with a progress bar, and return its report if it has one."""
    report: _Report | None = None
    started = time.monotonic()
    with progress() as bar:
        task = bar.add_task("starting", total=1, detail="")
        for record in run_runtime_command(command, request):
            if not _is_progress(record):
                report = cast("_Report", record) if record else None
            elif not record["done"]:
                started = time.monotonic()
                bar.update(task, description=record["activity"], completed=0, detail="")
                note_if_no_tty(record["activity"])
            else:
                left = (time.monotonic() - started) * (1 / record["done"] - 1)
                bar.update(task, completed=record["done"], detail=f"about {max(left, 0):.0f} s left")
    warning = describe_unknown_categories(flatten_counts(report["unknownCategories"] if report else {}))
    if warning:
        warn(f"among the rows that were run, there are {warning}")
    return report


def _is_progress(record: Mapping[str, object]) -> TypeGuard[TrialProgress]:
    return "activity" in record
