"""Checks before planning that members do what their manifest says.

Who measures a member has it checked. A profile that was kept tells nothing of that: the manifest may have been edited
since. So what was found to fit is noted beside the profiles, and what is not noted is tried by the runtime.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.cli.output import note, progress
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.manifests.replica import STACKING
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.profiles.store import get_default_root, replace_file
from ensemble_runtime.config import DeviceKind, Member, Schema, TensorSpec
from ensemble_runtime.errors import ModelInvalidError

if TYPE_CHECKING:
    from ensemble_operator.planner.plan import Plan


# Fetches model files by way of the runtime, with a progress bar.


_MB = 1e6


def fetch_digests(members: Sequence[Member]) -> dict[str, str]:
    """Fetch the members' models; returns the digest of each, by the member's name.

    Raises:
        RuntimeCommandError: One cannot be fetched.
    """
    return _fetch(members)


def fetch_missing(members: Iterable[Member]) -> None:
    """Fetch what of the members' pinned models is neither in the cache nor on this machine's disks.

    Loading a model would fetch it as well, but without showing progress. What is there is not even read here:
    it is checked when it is loaded.

    Raises:
        RuntimeCommandError: One cannot be fetched.
    """
    remote = [m for m in members if m.model.sha256 and any(not s.uri.startswith("file://") for s in m.sources)]
    if remote:
        _fetch(remote, "--missing")


def members_to_load(ensemble: InferenceEnsemble, digests: Mapping[str, str], plan: Plan) -> list[Member]:
    """The members whose models a plan's real devices will load, and the one that combines them."""
    real = {name for device, name, _ in plan.cells if device.kind is not DeviceKind.SIMULATED}
    stacking = ensemble.spec.combination.model
    combining = [Member(name="combination", model=stacking)] if stacking else []
    return [*(to_runtime_member(m, digests[m.name]) for m in ensemble.spec.members if m.name in real), *combining]


def _fetch(members: Sequence[Member], *options: str) -> dict[str, str]:
    plain = set(Member.model_fields)  # without what concerns only the planner
    request = {"members": [m.model_dump(mode="json", by_alias=True, include=plain) for m in members]}
    digests: dict[str, str] = {}
    with progress() as bar:
        task = bar.add_task("fetching", total=None, detail=", ".join(member.name for member in members))
        for record in run_runtime_command("fetch", *options, document=request):
            if "sha256" in record:
                digests[record["member"]] = record["sha256"]
            else:
                bar.update(task, completed=record["bytes"], total=record["ofBytes"], detail=_format_progress(record))
    return digests


def _format_progress(record: dict[str, Any]) -> str:
    known = f" of {record['ofBytes'] / _MB:,.0f}" if record["ofBytes"] else ""
    return f"{record['member']}: {record['bytes'] / _MB:,.0f}{known} MB"


# How long rows of variable shape may be, by the models themselves: a BERT has 512 positions and no more.


def apply_length_limits(spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]) -> EnsembleSpec:
    """The ensemble with inputs no longer than all its members take. What was found is kept beside the profiles.

    Args:
        spec: What the manifest says.
        digests: Of the members' models, by name.
        devices: Real ones.

    Raises:
        RuntimeCommandError: A model cannot be loaded.
        ModelInvalidError: One takes no rows as long as the manifest says.
    """
    if all(tensor.fixed for tensor in spec.inputs):
        return spec
    files = {member.name: _lengths_path(spec, member, digests[member.name]) for member in spec.members}
    for device in devices:
        unknown = [m for m in spec.members if device.kind in m.device_kinds and _read_lengths(files[m.name]) is None]
        if unknown:
            request = {
                "members": [_dump(to_runtime_member(member, digests[member.name])) for member in unknown],
                "inputs": [_dump(tensor) for tensor in spec.inputs],
                "outputs": [_dump(tensor) for tensor in spec.outputs],
                "device": _dump(to_runtime_device(device)),
            }
            for record in run_runtime_command("lengths", document=request):
                _save_lengths(files[record["member"]], record)
        if all(_read_lengths(file) is not None for file in files.values()):
            break
    known = {name: found for name, file in files.items() if (found := _read_lengths(file)) is not None}
    if not known:
        return spec
    member = min(known, key=lambda name: int(known[name]["maxLength"]))
    longest = int(known[member]["maxLength"])
    inputs = tuple(_with_input_limit(i, tensor, member, longest) for i, tensor in enumerate(spec.inputs))
    outputs = tuple(_with_output_length(tensor, known.values()) for tensor in spec.outputs)
    return spec.model_copy(update={"inputs": inputs, "outputs": outputs})


def _with_output_length(spec: TensorSpec, known: Iterable[Mapping[str, Any]]) -> TensorSpec:
    """An output with room for what the longest rows give, unless the manifest says how much that is."""
    lengths = [found["outputs"][spec.name] for found in known if spec.name in (found["outputs"] or ())]
    if not lengths or "max_length" in spec.model_fields_set:
        return spec
    return spec.model_copy(update={"max_length": max(1, *lengths)})


def _with_input_limit(index: int, spec: TensorSpec, member: str, longest: int) -> TensorSpec:
    if spec.fixed or spec.max_length <= longest:
        return spec
    if "max_length" in spec.model_fields_set:
        raise ModelInvalidError(
            f"inputs[{index}].maxLength: got {spec.max_length}, but member '{member}' takes at most {longest}; "
            f"set maxLength: {longest}"
        )
    note(f"'{spec.name}' has at most {longest} elements: member '{member}' takes no more (maxLength: {longest})")
    return spec.model_copy(update={"max_length": longest})


def _lengths_path(spec: EnsembleSpec, member: MemberSpec, digest: str) -> Path:
    plain = to_runtime_member(member, digest)
    said = plain.model_dump(mode="json", exclude={"name", "weight", "shadow", "model"}, exclude_defaults=True)
    tensors = [[_dump(tensor) for tensor in tensors] for tensors in (spec.inputs, spec.outputs)]
    key = json.dumps([digest, member.model.format.value, said, tensors], sort_keys=True)
    return get_default_root().parent / "lengths" / hashlib.sha256(key.encode()).hexdigest()


def _read_lengths(file: Path) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] = json.loads(file.read_text())
    except (OSError, ValueError):
        return None
    return found


def _save_lengths(file: Path, record: Mapping[str, Any]) -> None:
    with suppress(OSError):  # then it is found again the next time
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, json.dumps({name: record[name] for name in ("maxLength", "outputs")}))


def _dump(document: Schema) -> dict[str, Any]:
    return document.model_dump(mode="json", by_alias=True)


_IRRELEVANT_FIELDS = {"name", "weight", "shadow", "partition"}
"""What a member may change without being another one to its model."""


def check_members(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device], measured: Collection[str]
) -> None:
    """Check the members that real devices may serve, unless they are known to fit.

    Args:
        spec: What the manifest says.
        digests: Of the members' models, by name.
        devices: Real ones.
        measured: Digests of models that were measured for this manifest just now.

    Raises:
        RuntimeCommandError: A model contradicts the manifest.
    """
    notes = {member.name: _member_marker(spec, member, digests[member.name]) for member in spec.members}
    alone = [digest for digest in measured if list(digests.values()).count(digest) == 1]
    _touch_markers(notes[name] for name, digest in digests.items() if digest in alone)
    unknown = [member for member in spec.members if not notes[member.name].exists()]
    with progress(quiet=not unknown) as bar:
        task = bar.add_task("checking", total=len(unknown), detail="")
        for device, size, members in _group_by_device(unknown, devices):
            request = {
                "members": [_dump_any(to_runtime_member(member, digests[member.name])) for member in members],
                "inputs": [_dump_any(tensor) for tensor in spec.inputs],
                "outputs": [_dump_any(tensor) for tensor in spec.outputs],
                "device": _dump_any(to_runtime_device(device)),
                "batchSize": size,
            }
            for record in run_runtime_command("check", document=request):
                bar.update(task, advance=1, detail=record["member"])
                if record["checked"]:
                    _touch_markers([notes[record["member"]]])
    _check_stacking(spec, devices)


def _check_stacking(spec: EnsembleSpec, devices: Sequence[Device]) -> None:
    """The same of the model that combines the members."""
    source = spec.combination.model
    device = next((device for device in devices if device.kind is DeviceKind.CPU), None)
    if source is None or device is None:
        return
    features = spec.combination.stacked_input(spec.outputs, sum(not member.shadow for member in spec.members))
    request = {
        "members": [_dump_any(Member(name=STACKING, model=source))],
        "inputs": [_dump_any(features)],
        "outputs": [_dump_any(tensor) for tensor in spec.outputs],
        "device": _dump_any(to_runtime_device(device)),
    }
    local = Path(unquote(source.uri.removeprefix("file://")))
    status = local.stat() if source.sha256 is None and local.is_file() else None
    note = _marker_path(
        [request["members"], request["inputs"], request["outputs"], status and (status.st_mtime_ns, status.st_size)]
    )
    if not note.exists() and all(record["checked"] for record in run_runtime_command("check", document=request)):
        _touch_markers([note])


def _group_by_device(
    members: Sequence[MemberSpec], devices: Sequence[Device]
) -> list[tuple[Device, int, list[MemberSpec]]]:
    """The members by the first device that may run them and the least batch that they may have."""
    places: dict[tuple[str, int], tuple[Device, int, list[MemberSpec]]] = {}
    for member in members:
        device = next((device for device in devices if device.kind in member.device_kinds), None)
        if device is not None:
            size = min(member.batch_sizes)
            places.setdefault((device.name, size), (device, size, []))[2].append(member)
    return list(places.values())


def _member_marker(spec: EnsembleSpec, member: MemberSpec, digest: str) -> Path:
    """The file that is there if a model was found to do what these parts of a manifest say."""
    said = to_runtime_member(member, digest).model_dump(mode="json", exclude=_IRRELEVANT_FIELDS, exclude_defaults=True)
    said["model"] = {"sha256": digest, "format": member.model.format.value, "pickle": member.model.allow_pickle}
    tensors = [[_dump_any(tensor) for tensor in tensors] for tensors in (spec.inputs, spec.outputs)]
    return _marker_path([said, tensors])


def _marker_path(facts: Sequence[Any]) -> Path:
    key = json.dumps(facts, sort_keys=True)
    return get_default_root().parent / "checked" / hashlib.sha256(key.encode()).hexdigest()


def _touch_markers(notes: Iterable[Path]) -> None:
    for note in notes:
        with suppress(OSError):  # then it is checked again the next time
            note.parent.mkdir(parents=True, exist_ok=True)
            note.touch()


def _dump_any(document: Any) -> dict[str, Any]:
    plain: dict[str, Any] = document.model_dump(mode="json", by_alias=True)
    return plain
