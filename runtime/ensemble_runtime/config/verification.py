"""The manifest's reference to a samples file, and the digests that tie the file's outputs to a member."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from pydantic import Field, StringConstraints

from ensemble_runtime.config.base import ObjectName, OutputKind, Predictions, Schema, Sha256, optional
from ensemble_runtime.config.formats import SAMPLES_FORMAT
from ensemble_runtime.config.member import Member, ModelSource, TensorSpec

SAMPLES_KEY = "spec.verification"
"""The key of the samples file among the members' fetched files. No member can have this name."""

# The digests cover all fields but these, so that a field that is added later counts unless it is listed here.
_EXECUTION_FIELDS = {"weight", "shadow", "precision", "calibration", "partition", "engines", "rows_interact", "dropout"}
_MEMBER_SETTINGS = Member.model_fields.keys() - _EXECUTION_FIELDS - {"name", "model", "prepare", "predictions"}
_IGNORED_SOURCE_FIELDS = {
    "uri",
    "sha256",
    "secret_name",
    "allow_pickle",
    "allow_code",
    "trained_with",
    "require_versions",
}
_IGNORED_TENSOR_FIELDS = {
    "rule",
    "examples",
    "public_examples",
    "positions",
    "max_length",
    "max_bytes",
    "allow_infinity",
}


class VerificationState(StrEnum):
    """The result of a serving cell's check against the samples file."""

    VERIFIED = "Verified"
    UNVERIFIED = "Unverified"
    """The stored outputs do not apply, for example because the member's file has changed since."""


class Verification(Schema):
    """The location and digest of a samples file, which holds requests and the values between their steps."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description="The file that `save` or `verify --write` wrote, with any scheme that `model.uri` accepts."
    )
    sha256: Sha256 = Field(description="SHA-256 digest of the file, verified before it is parsed.")
    secret_name: ObjectName | None = optional(
        "In a cluster, a Secret whose keys become environment variables for the download."
    )

    @property
    def source(self) -> ModelSource:
        """The file in the form in which models are fetched."""
        return ModelSource(uri=self.uri, format=SAMPLES_FORMAT, sha256=self.sha256, secret_name=self.secret_name)


def hash_member(
    member: Member,
    model_sha256: str,
    inputs: Sequence[TensorSpec],
    outputs: Sequence[TensorSpec],
    predictions: Predictions,
) -> MemberDigests:
    """Return the digests of everything that determines a member's outputs.

    Weights, precisions, engines and locations are left out, so that the stored outputs still apply when they change.
    So are fields with their default value, so that a field added by a later version changes no digest.

    Args:
        member: The member.
        model_sha256: The digest of its model file, which the manifest need not pin.
        inputs: The ensemble's inputs.
        outputs: The ensemble's outputs.
        predictions: The ensemble's `combination.predictions`.
    """
    settings = {
        "member": member.model_dump(mode="json", include=_MEMBER_SETTINGS, exclude_defaults=True),
        "sources": [_dump_settings(source, _IGNORED_SOURCE_FIELDS) for source in member.sources],
        "inputs": [_dump_input(spec) for spec in inputs],
        "outputs": [dump_tensor_settings(spec) for spec in outputs],
        "returns": [member.predictions or spec.predictions or predictions for spec in outputs],
        "predictions": predictions,
    }
    settings_sha256 = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    prepare_sha256 = None if member.prepare is None else member.prepare.sha256
    return MemberDigests(model=model_sha256, prepare=prepare_sha256, settings=settings_sha256)


def list_compactable_outputs(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]) -> list[str]:
    """Return the outputs for which a subset of the values may stand. Boxes have no fixed order, and stacks read all."""
    if any(spec.stack is not None for spec in inputs):
        return []
    return [spec.name for spec in outputs if spec.kind is not OutputKind.DETECTION]


def dump_tensor_settings(spec: TensorSpec) -> dict[str, object]:
    """Return the fields of a tensor that determine its values, as opposed to its limits and examples."""
    return _dump_settings(spec, _IGNORED_TENSOR_FIELDS)


def _dump_input(spec: TensorSpec) -> dict[str, object]:
    # A tokenizer truncates a text to `maxLength`. For other inputs it is only a limit, which `up` may lower.
    is_truncated = spec.text and spec.fixed
    return _dump_settings(spec, _IGNORED_TENSOR_FIELDS - {"max_length"} if is_truncated else _IGNORED_TENSOR_FIELDS)


def _dump_settings(document: Schema, ignored: set[str]) -> dict[str, object]:
    return document.model_dump(mode="json", exclude=ignored, exclude_defaults=True)


@dataclass(frozen=True, slots=True)
class MemberDigests:
    """The SHA-256 digests of what determines a member's outputs; see `hash_member`."""

    model: str
    prepare: str | None
    settings: str
