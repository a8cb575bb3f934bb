"""Applies an ensemble's rule to the outputs of its original models, as its cells and its combiner would. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS, output_disagreement
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.postprocess import add_postprocessing, read_outputs
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformError


@dataclass(frozen=True)
class _ComputedModel:
    outputs: Sequence[Array]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return list(self.outputs)


def apply_rule(ensemble: Transformable, by_member: Mapping[str, Tensors]) -> Tensors:
    """Return the combined outputs, each member's own and their disagreement, given each model's rows.

    Raises:
        TransformError: The manifest has a member or a stacking model that `save` has not written.
    """
    members = [member for member in ensemble.members if not member.shadow]
    if ensemble.combination.model is not None or any(member.name not in by_member for member in members):
        raise TransformError("the manifest has further models than `save` has written")
    converted = []
    for member in members:
        rows = [by_member[member.name][spec.name].astype(spec.numpy) for spec in read_outputs(ensemble.outputs)]
        model = add_postprocessing(
            ensemble.combination.predictions, member, _ComputedModel(rows), (), ensemble.outputs, probes=False
        )
        converted.append(model.predict(()))

    values = [np.stack(arrays) for arrays in zip(*converted, strict=True)]
    specs = []
    outputs = {}
    for spec, stacked in zip(ensemble.outputs, values, strict=True):
        specs.append(spec.model_copy(update={"shape": stacked.shape[2:]}))
        for member, own_rows in zip(members, stacked, strict=True):
            outputs[format_member_output(spec.name, member.name)] = own_rows
    weights = [member.weight for member in members]
    compared = compared_output(specs)
    if compared is not None:
        spec = specs[compared]
        predictions = (ensemble.combination.of(spec) if spec.kind else ensemble.combination).predictions
        outputs |= zip(SIGNAL_OUTPUTS, output_disagreement(spec, values[compared], weights, predictions).T, strict=True)
    combined = combine_outputs(specs, ensemble.combination, weights, values)
    return outputs | {spec.name: rows for spec, rows in zip(specs, combined, strict=True)}
