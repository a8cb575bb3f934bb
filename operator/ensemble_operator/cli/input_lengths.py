"""How long rows of variable shape may be, by the models themselves: a BERT has 512 positions and no more."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.cli.output import note
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.profiles.store import get_default_root, replace_file
from ensemble_runtime.config import Schema, TensorSpec
from ensemble_runtime.errors import ModelInvalidError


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
