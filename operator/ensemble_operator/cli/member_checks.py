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
from typing import Any
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.cli.output import progress
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.manifests.replica import STACKING
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.profiles.store import get_default_root
from ensemble_runtime.config import DeviceKind, Member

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
