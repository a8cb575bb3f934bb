"""Leaves out the transform of an ensemble without functions, or reports why it stays."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemblectl.saving.errors import TransformNeededError
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.reading.sample import encode_sample
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import Signature
from ensemblectl.saving.writing.direct.inputs import declare_inputs
from ensemblectl.saving.writing.direct.members import connect_member


def drop_transform(
    signature: Signature, rule: RuleSetup | None, members: list[StoredMember], warnings: list[str]
) -> tuple[Signature, list[StoredMember]]:
    """Return the signature and the members without a transform, or unchanged if the ensemble needs one."""
    if rule is None or _runs_user_code(signature, members):
        return signature, members
    try:
        inputs = declare_inputs(signature, rule.outputs, members)
        connected = []
        for layout, stored in zip(signature.layout.members, members, strict=True):
            connected.append(connect_member(signature, layout, stored, inputs))
    except TransformNeededError as error:
        warnings.append(f"the ensemble has a transform, which a cluster must allow as custom code, because {error}")
        return signature, members

    direct = replace(
        signature,
        record=list(map(ItemSpec.from_tensor, inputs)),
        inputs=inputs,
        rows=[encode_sample(signature.layout.record, run.sample) for run in signature.runs],
        has_transform=False,
    )
    return direct, connected


def _runs_user_code(signature: Signature, members: Sequence[StoredMember]) -> bool:
    has_functions = any(function.selection is None for function in signature.layout.functions)
    has_python_members = any(format_info(member.source["format"]).runs_code for member in members)
    return has_functions or has_python_members or signature.results is not None
