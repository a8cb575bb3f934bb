"""The digests that tie stored values to a step. Those of a member are `config.verification.hash_member`. Pure.

Each is the same for a spec and for its `RuntimeConfig`. Locations, precisions, engines and limits are left out.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict

from ensemble_runtime.config.transforms.spec import Transformable, list_transform_files
from ensemble_runtime.config.verification import MemberDigests, dump_tensor_settings, hash_member

_IGNORED_OPTIONS = {
    "discard_writes",
    "external_paths",
    "required_variables",
    "writable_paths",
    "writes_folder",
    "written_paths",
}


def hash_members(ensemble: Transformable) -> dict[str, MemberDigests]:
    """Return the digests of the combined members of an ensemble whose files are pinned."""
    predictions = ensemble.combination.predictions
    digests = {}
    for member in ensemble.members:
        if not member.shadow:
            model_sha256 = member.model.sha256 or ""
            digests[member.name] = hash_member(member, model_sha256, ensemble.inputs, ensemble.outputs, predictions)
    return digests


def hash_rule(ensemble: Transformable, model_sha256: str | None = None) -> str:
    """Return the digest of what combines the members' outputs. `model_sha256` is that of `combination.model`."""
    weights = [float(member.weight) for member in ensemble.members if not member.shadow]
    return _hash([_describe_combination(ensemble), weights, model_sha256])


def hash_transforms(ensemble: Transformable, file_digests: Mapping[str, str] | None = None) -> str:
    """Return the digest of the transforms. `file_digests` has those of unpinned files, by `format_file_key`."""
    file_digests = file_digests or {}
    files = {}
    for key, source in list_transform_files(ensemble.transforms).items():
        files[key] = file_digests.get(key, source.sha256)
    options = []
    for transform in ensemble.transforms or ():
        values = transform.parse_options().model_dump(mode="json", exclude=_IGNORED_OPTIONS, exclude_defaults=True)
        options.append([transform.type, values])
    inputs = list(map(dump_tensor_settings, ensemble.inputs))
    # A transform may merge its rows with the ensemble's rule.
    return _hash([options, files, inputs, _describe_combination(ensemble)])


def hash_ensemble(ensemble: Transformable) -> str:
    """Return the digest of all steps of an ensemble whose files are pinned."""
    members = list(map(asdict, hash_members(ensemble).values()))
    return _hash([hash_transforms(ensemble), members, hash_rule(ensemble)])


def _describe_combination(ensemble: Transformable) -> dict[str, object]:
    return {
        "rule": ensemble.combination.model_dump(mode="json", exclude={"model", "cascade"}, exclude_defaults=True),
        "members": [member.name for member in ensemble.members if not member.shadow],
        "outputs": [[spec.rule, dump_tensor_settings(spec)] for spec in ensemble.outputs],
    }


def _hash(content: object) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
