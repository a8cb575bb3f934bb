"""Serves rows on this machine, and has the runtime compare each member with its library."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.checks.tolerances import TABULAR, Tolerance, get_tolerance
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.spec import list_module_members
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.programs.verification.transforms import find_program_tolerance
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.verify.commands import VERIFY, LibraryCheckRequest, MemberCheck, PhotoFiles, RowsFile
from ensemblectl.checking.verify.rows import Arrays, RowSource, SelectedRows, run_on_accepted_rows, select_rows
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.clients.host.preloading import find_libraries
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.offline_plans import plan_check
from ensemblectl.running.local.private_server import OfflineServer, to_offline_manifest
from ensemblectl.running.predict.run import predict_with_progress
from ensemblectl.util.messages import progress

_ROWS_PER_REQUEST = 256


@dataclass(frozen=True)
class ServedRows:
    """Rows, and the response of an ensemble on this machine."""

    spec: EnsembleSpec
    """The ensemble as it ran: with pinned models, and without shadows."""
    rows: SelectedRows
    outputs: Arrays
    """The combined outputs, and each member's as OUTPUT@MEMBER."""
    device_kind: DeviceKind
    """GPU if any member ran on one."""

    def choose_tolerance(self, member: Member) -> Tolerance:
        """Return the tolerance that a member's precision and device allow."""
        return _choose_tolerance(member, self.device_kind)


def _choose_tolerance(member: Member, device_kind: DeviceKind) -> Tolerance:
    if format_info(member.model.format).is_tabular:
        return TABULAR
    return get_tolerance(member.precision, device_kind)


def find_member_tolerance(server: OfflineServer, member: Member) -> Tolerance:
    """Return the tolerance of a member's outputs on this server."""
    return _choose_tolerance(member, _find_device_kind(server))


def find_loosest_tolerance(server: OfflineServer) -> Tolerance:
    """Return the tolerance of the combined outputs, which is that of the least exact member, unless it is measured."""
    modules = list_module_members(server.spec)
    has_module_cells = any(device.kind is DeviceKind.GPU and name in modules for device, name, _ in server.plan.cells)
    measured = find_program_tolerance(server.spec, has_module_cells=has_module_cells)
    if measured is not None:
        return measured
    tolerances = [find_member_tolerance(server, member) for member in server.spec.members]
    return max(tolerances, key=lambda tolerance: tolerance.relative)


def list_device_types(server: OfflineServer) -> list[str]:
    """Return "CPU", or "GPU" with its type, for the devices of a server."""
    return sorted({f"GPU {device.type}" if device.kind is DeviceKind.GPU else "CPU" for device in server.plan.devices})


def _find_device_kind(server: OfflineServer) -> DeviceKind:
    uses_gpu = any(device.kind is DeviceKind.GPU for device in server.plan.devices)
    return DeviceKind.GPU if uses_gpu else DeviceKind.CPU


def start_server(
    manifest: Manifest, data: SampleFile | None = None, *, checks_samples: bool = False
) -> closing[OfflineServer]:
    """Start an ensemble in which every member runs on every row. `data` has the rows to profile on.

    By default it ignores the stored samples, which may be out of date, and would then keep it from starting.

    Raises:
        EnsembleError: The manifest has simulated devices, or the ensemble does not start.
    """
    spec = manifest.ensemble.spec
    if spec.devices.simulated:
        raise ManifestError("devices.simulated: simulated devices run no model; remove them to verify the ensemble")
    HOSTS.expect_libraries(find_libraries(VERIFY, spec))
    offline = to_offline_manifest(manifest, cascade=False)
    make_plan = partial(plan_check, data=data)
    return closing(OfflineServer(offline, (), make_plan=make_plan, checks_samples=checks_samples))


def remove_transforms(manifest: Manifest) -> Manifest:
    """Return the ensemble whose requests are the members' rows."""
    serving = manifest.ensemble.spec.serving.model_copy(update={"transform_workers": None})
    return update_spec(manifest, transforms=None, serving=serving)


def serve_rows(server: OfflineServer, source: RowSource) -> ServedRows:
    """Read rows, and return each member's outputs for them.

    Raises:
        EnsembleError: The data does not match the inputs, or a member fails on every row.
    """
    return run_on_accepted_rows(server.model, select_rows(source, server.model), partial(serve_selected_rows, server))


def serve_selected_rows(server: OfflineServer, rows: SelectedRows) -> ServedRows:
    """Return each member's outputs for some rows."""
    outputs = request_outputs(server.model, rows.inputs, members=True)
    return ServedRows(server.spec, rows, outputs, _find_device_kind(server))


def request_outputs(server: ServedModel, inputs: Arrays, *, members: bool = False) -> Arrays:
    """Return the outputs for some rows, show the progress, and warn about unknown categories."""
    return predict_with_progress(server, inputs, _ROWS_PER_REQUEST, {"return_members": members}).outputs


def request_members(server: ServedModel, inputs: Arrays) -> Arrays:
    """Return the combined outputs and each member's for a few rows, without any message."""
    return predict(server, inputs, rows_per_request=_ROWS_PER_REQUEST, parameters={"return_members": True}).outputs


def check_members(
    served: ServedRows, source: RowSource, tolerance: float | None = None, photos: PhotoFiles | None = None
) -> list[MemberCheck]:
    """Compare each member with its library. `tolerance` replaces those that follow from the precisions."""
    spec = served.spec
    members = [to_runtime_member(member, member.digest or "") for member in spec.members]
    tolerances = {
        member.name: served.choose_tolerance(member) if tolerance is None else Tolerance(tolerance)
        for member in members
    }
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
        file = Path(folder, "served.npz")
        write_npz(file, {name: x for name, x in served.outputs.items() if "@" in name})
        request = LibraryCheckRequest(
            members=tuple(members),
            inputs=spec.inputs,
            outputs=spec.outputs,
            combination=spec.combination,
            data=describe_data_file(source, served.rows),
            served=file,
            tolerances=tolerances,
            unserved_rows=tuple(served.rows.rejected),
            photos=photos,
        )
        return _run_libraries(request, members)


def describe_data_file(source: RowSource, rows: SelectedRows) -> RowsFile:
    """Return what a library needs to read the same rows by itself."""
    return RowsFile(
        path=source.path.absolute(),
        row_count=rows.total,
        rows=rows.indices.tolist(),
        columns=source.options.columns,
        labels=source.labels,
        encoding=source.options.text_format.encoding,
        decimal=source.options.text_format.decimal,
    )


def _run_libraries(request: LibraryCheckRequest, members: Sequence[Member]) -> list[MemberCheck]:
    checks = []
    with progress() as bar:
        task = bar.add_task("verifying", total=len(members), detail="")
        for check in run_runtime_command(VERIFY, request):
            checks.append(check)
            bar.update(task, advance=1, detail=checks[-1].member)
    return checks


def list_shadows(spec: EnsembleSpec) -> list[MemberCheck]:
    """Return a result for each shadow, whose outputs no response contains."""
    cause = "a shadow's outputs are in no response; verify a copy of the manifest without its `shadow` flag"
    return [MemberCheck(member=member.name, cause=cause) for member in spec.members if member.shadow]


def list_adjusted_outputs(spec: EnsembleSpec) -> list[MemberCheck]:
    """Return a result for each output that changes after the combination, which no member's library confirms."""
    checks = []
    for output in spec.outputs:
        fields = [f"`{name}`" for name in ("link", "temperature", "offsets") if getattr(output, name) is not None]
        if fields:
            cause = f"only the server applies its {' and '.join(fields)}"
            checks.append(MemberCheck(member=f"(output {output.name})", cause=cause))
    return checks
