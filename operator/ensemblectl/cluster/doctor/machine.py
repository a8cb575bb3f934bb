"""Checks this machine, and compares the engines of a manifest with the reference models."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.planning_problem import select_usable_devices
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime import config
from ensemble_runtime.commands.messages.profiling import EngineCheckRequest
from ensemble_runtime.commands.table import DOCTOR, ENGINES
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.gpu_support import Finding, explain_unsupported_system
from ensemble_runtime.config.capacity.sizes import shared_memory_bound
from ensemble_runtime.errors import EnsembleError
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.cluster.doctor.serving import check_serving
from ensemblectl.running.local.devices import discover_local_devices
from ensemblectl.running.local.models import apply_length_limits, build_request, restrict_to_working_gpus
from ensemblectl.running.local.planning import resolve_digests
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import progress

_CPU_BATCH_SIZE, _GPU_BATCH_SIZE = 8, 32
"""The largest batches to verify, which bound the duration of the checks."""


def check_machine(file: Path | None, *, serve: bool = False) -> list[Finding]:
    """Return the result of each check, including those of the manifest's engines if there is one.

    With `serve`, the built-in ensemble is also served on each GPU type.

    Raises:
        ManifestError: The manifest is invalid.
    """
    spec = read_manifest(file).ensemble.spec if file else None
    findings = []
    with progress() as bar:
        task = bar.add_task("checking", total=None, detail="")
        for finding in _run_checks(spec, serve=serve):
            findings.append(finding)
            bar.update(task, detail=finding.check)
    return findings


def _run_checks(spec: EnsembleSpec | None, *, serve: bool) -> Iterator[Finding]:
    if unsupported := explain_unsupported_system():
        yield Finding("platform", "error", *unsupported.split("; ", 1))
        return
    needed = spec and _estimate_shared_bytes(spec)
    machine = []
    for finding in run_runtime_command(DOCTOR, None, "--shared-bytes", str(needed or 0)):
        machine.append(finding)
        yield finding
    if serve:
        try:
            yield from check_serving(machine)
        except EnsembleError as error:
            yield Finding("serving", "error", str(error), "fix the errors above, or report this output as a bug")
    if spec is not None:
        yield from _check_manifest(spec)


def _check_manifest(spec: EnsembleSpec) -> Iterator[Finding]:
    try:
        if spec.devices.simulated:
            yield Finding("engines", "skipped", "simulated devices load no models")
            return
        spec, devices = restrict_to_working_gpus(spec, discover_local_devices(spec.devices.cpu_cores_per_device))
        devices = select_usable_devices(spec, devices)
        spec, digests = resolve_digests(spec)
        spec = apply_length_limits(spec, digests, devices)
        for device in {device.type: device for device in devices}.values():
            yield from _check_engines(spec, digests, device)
    except EnsembleError as error:
        cause, _, remedy = str(error).partition("; ")
        yield Finding("engines", "error", cause, remedy or "fix the manifest or the errors above")
    for member in (member for member in spec.members if member.partition):
        yield Finding(f"{member.name}: partition engines", "skipped", "they are checked when the server starts")


def _estimate_shared_bytes(spec: EnsembleSpec) -> int:
    """Return the arena's size with one cell per member. Further cells and gateways need more."""
    cpu = config.Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1)
    runtime = config.RuntimeConfig.model_construct(
        name="doctor",
        members=tuple(to_runtime_member(x.model_copy(update={"partition": None}), "0" * 64) for x in spec.members),
        inputs=spec.inputs,
        outputs=spec.outputs,
        combination=spec.combination.model_copy(update={"cascade": None}),
        devices=(cpu,),
        cells=tuple(config.Cell(device=cpu.name, member=x.name, batch_size=min(x.batch_sizes)) for x in spec.members),
        serving=spec.serving,
    )
    return shared_memory_bound(runtime)


def _check_engines(spec: EnsembleSpec, digests: dict[str, str], device: Device) -> Iterator[Finding]:
    """Check the engines on one device. After a crash, a new process continues with the next engine."""
    members = [member for member in spec.members if device.kind in member.device_kinds]
    if not members:
        return
    limit = _GPU_BATCH_SIZE if device.kind is DeviceKind.GPU else _CPU_BATCH_SIZE
    started: list[str] = []
    fields = dict(build_request(spec, members, digests, device))
    batch_size = min(limit, *(max(member.batch_sizes) for member in members))
    while True:
        running = None
        request = EngineCheckRequest(**fields, batch_size=batch_size, skip=tuple(started))
        try:
            for record in run_runtime_command(ENGINES, request):
                if isinstance(record, Finding):
                    running = None
                    yield record
                else:
                    running = record["started"]
                    started.append(running)
            return
        except RuntimeCommandError as error:
            if running is None:
                raise
            remedy = "add the engine to the member's `engines.disable`, and report this output as a bug"
            yield Finding(running, "error", str(error).rpartition("': ")[2], remedy)
