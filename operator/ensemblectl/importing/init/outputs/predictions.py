"""Declares logits and probabilities once for the ensemble, and again for each output and member that differs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import Predictions
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.evidence import InspectedModel
from ensemblectl.importing.init.outputs.records import BuiltOutput
from ensemblectl.importing.init.tensors import with_fields


def choose_ensemble_predictions(outputs: Sequence[BuiltOutput]) -> Predictions:
    """Return `combination.predictions`, which follows the first output that classifies."""
    for output in outputs:
        if output.member_predictions:
            return _common_predictions(output)
    return Predictions.VALUES


def declare_output_predictions(output: BuiltOutput, default: Predictions) -> BuiltOutput:
    """Return an output with its own `predictions` if it differs from the ensemble's `default`, or is a mask."""
    if not output.member_predictions:
        return output
    predictions = _common_predictions(output)
    if predictions is default and predictions is not Predictions.VALUES:
        return output
    return replace(output, tensor=with_fields(output.tensor, predictions=predictions))


def choose_member_predictions(
    models: Sequence[InspectedModel], outputs: Sequence[BuiltOutput]
) -> list[Predictions | None]:
    """Return each member's `predictions`; None if it returns what the outputs declare.

    Raises:
        ModelInvalidError: A member differs in only some outputs, which its one field cannot express.
    """
    classifiers = [output for output in outputs if output.member_predictions]
    declared = [_common_predictions(output) for output in classifiers]
    overrides: list[Predictions | None] = []
    for index, model in enumerate(models):
        returned = [output.member_predictions[index] for output in classifiers]
        if returned == declared:
            overrides.append(None)
        elif set(returned) == {Predictions.LOGITS}:
            overrides.append(Predictions.LOGITS)
        else:
            raise ModelInvalidError(
                f"incompatible models: {model.file} returns logits where others return probabilities, but not "
                "for all outputs; export the models alike, or leave an output out with --task OUTPUT=skip"
            )
    return overrides


def _common_predictions(output: BuiltOutput) -> Predictions:
    """Return what all members return for an output, or probabilities if they differ."""
    if len(set(output.member_predictions)) == 1:
        return output.member_predictions[0]
    return Predictions.PROBABILITIES
