"""Fetches member models, probes their length limits, and checks them against the manifest, in runtime subprocesses.

Profiling also checks a member, but a cached profile proves nothing, because the manifest may have changed since.
Successful checks and probed lengths are therefore cached separately, next to the profiles.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.replica import STACKING
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_runtime.commands.messages.fetch import FetchedFile, FetchRequest
from ensemble_runtime.commands.messages.profiling import CheckRequest, DeviceRequest
from ensemble_runtime.commands.table import CHECK, FETCH, LENGTHS, PROBE
from ensemble_runtime.config import DeviceKind, Member, Rule, Schema, TensorSpec
from ensemble_runtime.config.base import format_path
from ensemble_runtime.config.capacity.gpu_support import FRAMEWORKS
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.outputs import find_warnings
from ensemble_runtime.config.transforms.spec import (
    TransformFile,
    TransformSpec,
    list_gpu_bound_members,
    list_module_members,
)
from ensemble_runtime.config.verification import Verification
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.running.local.profile_store import get_default_root, replace_file
from ensemblectl.util.messages import format_names, note, progress, warn

if TYPE_CHECKING:
    from ensemble_operator.planner import Plan


_MB = 1e6

_IRRELEVANT_FIELDS = {"name", "weight", "shadow", "partition"}
"""Member fields that do not affect the result of a check."""


def fetch_digests(members: Sequence[Member], *options: str) -> dict[str, str]:
    """Fetch the members' models, and return their digests by member name. `options` go to the runtime's `fetch`.

    Raises:
        RuntimeCommandError: A model cannot be fetched.
    """
    return {name: record.sha256 for name, record in fetch_models(members, *options).items()}


def fetch_models(members: Sequence[Member], *options: str) -> dict[str, FetchedFile]:
    """Like `fetch_digests`, but return the whole record of each model."""
    if not members:
        return {}
    records: dict[str, FetchedFile] = {}
    with progress() as bar:
        task = bar.add_task("fetching", total=None, detail=", ".join(member.name for member in members))
        for record in run_runtime_command(FETCH, FetchRequest(members=tuple(members)), *options):
            if isinstance(record, FetchedFile):
                records[record.member] = record
            else:
                done, total = record.bytes, record.of_bytes
                size = f"{done / _MB:,.0f}" + (f" of {total / _MB:,.0f}" if total else "")
                bar.update(task, completed=done, total=total, detail=f"{record.member}: {size} MB")
    return records


def fetch_transform_file(transform: TransformSpec, role: str) -> Path:
    """Return the local path of one of a transform's files, after its digest has been checked."""
    assert transform.files is not None
    return fetch_models([Member(name=role, model=transform.files[role].source)])[role].path


def fetch_samples_file(file: Verification | TransformFile) -> Path:
    """Return the local path of a samples file, after its digest has been checked."""
    return fetch_models([Member(name="samples", model=file.source)])["samples"].path


def fetch_missing(members: Iterable[Member]) -> None:
    """Download the pinned remote models that are not in the cache.

    Loading a model would also download it, but without a progress bar. Cached files are verified on load, not here.

    Raises:
        RuntimeCommandError: A model cannot be fetched.
    """
    remote = []
    for member in members:
        is_local = all(source.uri.startswith("file://") for source in member.sources)
        if member.model.sha256 and not is_local:
            remote.append(member)
    fetch_digests(remote, "--missing")


def warn_about_spec(spec: EnsembleSpec) -> None:
    """Print a warning for each valid setting that probably does not do what its author intends."""
    for path, message in find_warnings(spec.outputs, spec.combination):
        warn_once(f"{format_path(path)}: {message}")
    weights = {member.name: member.weight for member in spec.members if not member.shadow}
    rules = {x.name: spec.combination.of(x, spec.outputs).rule for x in spec.outputs if not x.is_derived}
    for name, rule in rules.items():
        traits = rule_traits(rule)
        if len(set(weights.values())) > 1 and not traits.weighted:
            listed = format_names(f"{member} {weight:g}" for member, weight in weights.items())
            remedy = f"set `combination.rule: {traits.weighted_variant or Rule.WEIGHTED_MEAN}`, or remove the weights"
            warn_once(f"members[].weight: rule {rule} ignores the weights ({listed}) for output '{name}'; {remedy}")


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless it has been logged before."""
    warn(message)


def restrict_to_working_gpus(spec: EnsembleSpec, devices: Sequence[Device]) -> tuple[EnsembleSpec, tuple[Device, ...]]:
    """Keep members off the GPUs that the installed libraries cannot use, with a warning.

    Returns:
        The spec, in which a member that can use no GPU is limited to CPUs, and the remaining devices.

    Raises:
        DeviceUnavailableError: The manifest requires a GPU for such a member.
    """
    spec = _move_gpu_function_to_cpus(spec, devices)
    kinds = spec.devices.effective_kinds
    gpus = {device.type: device for device in devices if device.kind is DeviceKind.GPU and device.kind in kinds}
    probe, members, skipped = cache(_explain_unusable_gpu), list(spec.members), set[str]()
    moved: dict[str, list[str]] = {}
    for i, member in enumerate(members):
        frameworks = sorted(spec.list_member_frameworks(member)) if DeviceKind.GPU in member.device_kinds else ()
        causes = {}
        for kind, gpu in gpus.items():
            for framework in frameworks:
                if cause := probe(framework, gpu.uuid):
                    causes[kind] = cause
        if len(causes) < len(gpus):
            members[i] = _keep_module_on_gpus(spec, member)
            skipped |= causes.keys()
            for kind, cause in causes.items():
                warn_once(f"skipping the {kind} GPUs: {cause}")
        elif causes:
            cause = next(iter(causes.values()))
            if not _allows_cpu(spec, member):
                raise DeviceUnavailableError(f"member '{member.name}' requires a GPU, but {cause}")
            members[i] = member.model_copy(update={"device_kinds": (DeviceKind.CPU,)})
            moved.setdefault(cause, []).append(member.name)
    for cause, names in moved.items():
        warn_once(f"running {format_names(names)} on the CPU (set `devices.kinds: [CPU]` to keep it so): {cause}")
    if not any(DeviceKind.GPU in member.device_kinds for member in members):
        skipped |= gpus.keys()
    usable = tuple(device for device in devices if device.type not in skipped)
    return spec.model_copy(update={"members": tuple(members)}), usable


def _keep_module_on_gpus(spec: EnsembleSpec, member: MemberSpec) -> MemberSpec:
    """Beside a GPU, a module would get no call on a CPU, so it needs no profile there."""
    is_module = member.name in list_module_members(spec) and DeviceKind.GPU in member.device_kinds
    return member.model_copy(update={"device_kinds": (DeviceKind.GPU,)}) if is_module else member


def _move_gpu_function_to_cpus(spec: EnsembleSpec, devices: Sequence[Device]) -> EnsembleSpec:
    """Let a function that was saved on a GPU run on a machine without one, with a warning."""
    has_gpu = any(device.kind is DeviceKind.GPU for device in devices)
    bound = [member for member in spec.members if member.name in list_gpu_bound_members(spec)]
    if has_gpu or not bound or not spec.can_use_gpus or not all(_allows_cpu(spec, member) for member in bound):
        return spec
    warn_once("function 'predict' was saved on a GPU, but this machine has none, so it may be far slower")
    on_cpus = {"device_kinds": (DeviceKind.CPU,)}
    members = [member.model_copy(update=on_cpus) if member in bound else member for member in spec.members]
    return spec.model_copy(update={"members": tuple(members)})


def _allows_cpu(spec: EnsembleSpec, member: MemberSpec) -> bool:
    return DeviceKind.CPU in spec.devices.effective_kinds and DeviceKind.CPU in member.device_kinds


def _explain_unusable_gpu(framework: str, uuid: str) -> str | None:
    """Return the cause and the remedy if a framework cannot compute on a GPU."""
    try:
        (finding,) = run_runtime_command(PROBE, None, framework, uuid)
    except RuntimeCommandError as error:
        return f"{FRAMEWORKS[framework]} fails on the GPU: {error}; run `ensemblectl doctor`"
    return None if finding.status == "ok" else f"{finding.check} fails: {finding.detail}; {finding.remedy}"


def members_to_load(ensemble: InferenceEnsemble, digests: Mapping[str, str], plan: Plan) -> list[Member]:
    """Return the members that the plan places on physical devices, and the stacking model, if any."""
    real = {name for device, name, _ in plan.cells if device.kind is not DeviceKind.SIMULATED}
    stacking = ensemble.spec.combination.model
    combining = [Member(name="combination", model=stacking)] if stacking else []
    return [*(to_runtime_member(m, digests[m.name]) for m in ensemble.spec.members if m.name in real), *combining]


def apply_length_limits(spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]) -> EnsembleSpec:
    """Limit variable-length inputs to the length that all members accept, such as BERT's 512 positions.

    Args:
        spec: The ensemble.
        digests: Model digests by member name.
        devices: The physical devices.

    Raises:
        RuntimeCommandError: A model cannot be loaded.
        ModelInvalidError: An explicit `maxLength` exceeds a member's limit.
    """
    if all(tensor.fixed for tensor in spec.inputs):
        return spec
    files = {member.name: _lengths_path(spec, member, digests[member.name]) for member in spec.members}
    members = _list_members_with_files(spec)
    for device in devices:
        unknown = [m for m in members if device.kind in m.device_kinds and _read_lengths(files[m.name]) is None]
        if unknown:
            for record in run_runtime_command(LENGTHS, build_request(spec, unknown, digests, device)):
                lengths = {"maxLength": record["maxLength"], "outputs": record["outputs"]}
                write_cache(files[record["member"]], json.dumps(lengths))
        if all(_read_lengths(file) is not None for file in files.values()):
            break
    known = {name: probed for name, file in files.items() if (probed := _read_lengths(file)) is not None}
    if not known:
        return spec
    member = min(known, key=lambda name: int(known[name]["maxLength"]))
    limit = int(known[member]["maxLength"])
    inputs = tuple(_with_input_limit(i, tensor, member, limit) for i, tensor in enumerate(spec.inputs))
    outputs = tuple(_with_output_length(tensor, known.values()) for tensor in spec.outputs)
    return spec.model_copy(update={"inputs": inputs, "outputs": outputs})


def _with_output_length(spec: TensorSpec, known: Iterable[Mapping[str, Any]]) -> TensorSpec:
    """Size an output's `maxLength` for the longest input, unless the manifest sets it."""
    lengths = [probed["outputs"][spec.name] for probed in known if spec.name in (probed["outputs"] or ())]
    if not lengths or "max_length" in spec.model_fields_set:
        return spec
    return spec.model_copy(update={"max_length": max(1, *lengths)})


def _with_input_limit(index: int, spec: TensorSpec, member: str, limit: int) -> TensorSpec:
    if spec.fixed or spec.max_length <= limit:
        return spec
    if "max_length" in spec.model_fields_set:
        raise ModelInvalidError(
            f"inputs[{index}].maxLength: got {spec.max_length}, but member '{member}' takes at most {limit}; "
            f"set maxLength: {limit}"
        )
    note(f"input '{spec.name}' is limited to the length that member '{member}' accepts (maxLength: {limit})")
    return spec.model_copy(update={"max_length": limit})


def _lengths_path(spec: EnsembleSpec, member: MemberSpec, digest: str) -> Path:
    plain = to_runtime_member(member, digest)
    fields = plain.model_dump(mode="json", exclude={"name", "weight", "shadow", "model"}, exclude_defaults=True)
    return _cache_path("lengths", digest, str(member.model.format), fields, list(dump_tensors(spec).values()))


def _read_lengths(file: Path) -> dict[str, Any] | None:
    try:
        probed: dict[str, Any] = json.loads(file.read_text())
    except (OSError, ValueError):
        return None
    return probed


def dump_config(document: Schema) -> dict[str, Any]:
    """Serialize a configuration model for a runtime command."""
    return document.model_dump(mode="json", by_alias=True)


def dump_tensors(spec: EnsembleSpec) -> dict[str, Any]:
    """Serialize an ensemble's inputs and outputs for a runtime command."""
    outputs = spec.combination.to_member_outputs(spec.outputs)
    return {"inputs": list(map(dump_config, spec.inputs)), "outputs": list(map(dump_config, outputs))}


def build_request(
    spec: EnsembleSpec, members: Iterable[MemberSpec], digests: Mapping[str, str], device: Device
) -> DeviceRequest:
    """Return the input of a runtime command that runs members on a device."""
    return DeviceRequest(
        members=tuple(to_runtime_member(member, digests[member.name]) for member in members),
        inputs=spec.inputs,
        outputs=spec.combination.to_member_outputs(spec.outputs),
        device=to_runtime_device(device),
        verification=spec.verification,
    )


def check_members(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device], measured: Collection[str]
) -> None:
    """Check the members that physical devices may serve against the manifest, unless a check is cached.

    Args:
        spec: The ensemble.
        digests: Model digests by member name.
        devices: The physical devices.
        measured: Digests of the models that were just profiled, and so checked, for this manifest.

    Raises:
        RuntimeCommandError: A model does not match the manifest.
    """
    markers = {member.name: _member_marker(spec, member, digests[member.name]) for member in spec.members}
    for name, digest in digests.items():
        if digest in measured and list(digests.values()).count(digest) == 1:
            write_cache(markers[name])
    unknown = [member for member in _list_members_with_files(spec) if not markers[member.name].exists()]
    groups: dict[tuple[Device, int], list[MemberSpec]] = {}
    for member in unknown:  # each is checked on its first eligible device, at its smallest batch size
        if device := next((device for device in devices if device.kind in member.device_kinds), None):
            groups.setdefault((device, min(member.batch_sizes)), []).append(member)
    with progress(quiet=not unknown) as bar:
        task = bar.add_task("checking", total=len(unknown), detail="")
        for (device, size), members in groups.items():
            request = CheckRequest(**dict(build_request(spec, members, digests, device)), batch_size=size)
            for record in run_runtime_command(CHECK, request):
                bar.update(task, advance=1, detail=record["member"])
                if record["checked"]:
                    write_cache(markers[record["member"]])
    _check_stacking(spec, devices)


def _list_members_with_files(spec: EnsembleSpec) -> list[MemberSpec]:
    """Leave out the modules that run only on GPUs, whose files no process loads."""
    modules = list_module_members(spec)
    members = []
    for member in spec.members:
        runs_only_as_module = member.name in modules and spec.get_device_kinds(member) == (DeviceKind.GPU,)
        if not runs_only_as_module:
            members.append(member)
    return members


def _check_stacking(spec: EnsembleSpec, devices: Sequence[Device]) -> None:
    """Check the stacking model, if there is one."""
    source = spec.combination.model
    device = next((device for device in devices if device.kind is DeviceKind.CPU), None)
    if source is None or device is None or any(output.shape == (2,) for output in spec.outputs):
        return  # the server detects whether a binary stacking model takes one column per member, or two
    features = spec.combination.stacked_input(spec.outputs, sum(not member.shadow for member in spec.members))
    member = Member(name=STACKING, model=source)
    request = CheckRequest(
        members=(member,), inputs=(features,), outputs=spec.outputs, device=to_runtime_device(device)
    )
    local = Path(unquote(source.uri.removeprefix("file://")))
    status = local.stat() if source.sha256 is None and local.is_file() else None
    stamp = status and (status.st_mtime_ns, status.st_size)
    fields = dump_config(request)
    marker = _cache_path("checked", fields["members"], fields["inputs"], fields["outputs"], stamp)
    if not marker.exists() and all(record["checked"] for record in run_runtime_command(CHECK, request)):
        write_cache(marker)


def _member_marker(spec: EnsembleSpec, member: MemberSpec, digest: str) -> Path:
    """Return the path of the marker file that records a successful check of this member and signature."""
    fields = to_runtime_member(member, digest).model_dump(
        mode="json", exclude=_IRRELEVANT_FIELDS, exclude_defaults=True
    )
    fields["model"] = {"sha256": digest, "format": str(member.model.format), "pickle": member.model.allow_pickle}
    return _cache_path("checked", fields, list(dump_tensors(spec).values()))


def _cache_path(folder: str, *key_parts: object) -> Path:
    key = json.dumps(key_parts, sort_keys=True)
    return get_default_root().parent / folder / hashlib.sha256(key.encode()).hexdigest()


def write_cache(path: Path, text: str = "") -> None:
    """Write a file of the cache, if that is possible."""
    with suppress(OSError):  # the work is repeated next time
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, text)
