"""Which outputs of a model are its predictions, and of which kind they are. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from ensemble_operator.cli.agreement import InspectedModel
from ensemble_runtime.config import Datatype, Predictions
from ensemble_runtime.config.model_description import SampleOutput
from ensemble_runtime.errors import ModelInvalidError

_VALUE_NAMES = re.compile(r"variable|value|regress|predict(ed|ion)|embed|feature|box|mask|depth", re.IGNORECASE)
"""Outputs called so are no scores of classes, though they may have as many numbers."""
_SCORE_NAMES = re.compile(r"logit|prob|score", re.IGNORECASE)


def _select_outputs(model: InspectedModel) -> list[int]:
    """The places of the outputs that are predictions: class probabilities or scores before labels and features."""
    outputs = model.sample.outputs
    usable = [i for i, x in enumerate(outputs) if x.datatype is not None and x.shape is not None]
    if not usable:
        found = ", ".join(f"'{x.name or i}' is {x.kind}" for i, x in enumerate(outputs)) or "nothing"
        raise ModelInvalidError(f"{model.file}: puts out nothing that can be combined: {found}")
    numbers = [i for i in usable if (datatype := outputs[i].datatype) and datatype.fractions]
    if not numbers:
        if len(usable) == 1 and _is_label(outputs[usable[0]]):
            return usable
        raise ModelInvalidError(
            f"{model.file}: puts out no fractions, and a mean of others says little; export it with its probabilities"
        )
    for wanted in (
        [i for i in numbers if outputs[i].distributions],
        [i for i in numbers if _SCORE_NAMES.search(outputs[i].name or "")],
        [] if any(outputs[i].name for i in numbers) else numbers[:1],
    ):
        if len(wanted) == 1:
            return [*wanted, *_box_outputs(outputs, wanted[0])]
    return numbers


def _box_outputs(outputs: Sequence[SampleOutput], scores: int) -> list[int]:
    """The places of what a detector says beside the scores of each thing that it finds: where that is."""
    things = (outputs[scores].shape or ())[1:-1]
    if not things or outputs[scores].distributions:
        return []
    return [i for i, x in enumerate(outputs) if "box" in (x.name or "") and (x.shape or ())[1:-1] == things]


def _label_outputs(models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
    """The place of the class label that each model puts out beside its scores; nothing where one has none, or more."""
    found = [
        tuple(i for i, output in enumerate(model.sample.outputs) if i not in places and _is_label(output))
        for model, places in zip(models, chosen, strict=True)
    ]
    alone = all(len(places) == 1 for places in (*found, *chosen))
    return found if alone else []


def _is_label(output: SampleOutput) -> bool:
    """Whether an output is one class a row, by number or name."""
    named = output.datatype in (Datatype.INT32, Datatype.INT64, Datatype.BYTES)
    return named and output.shape is not None and output.shape[1:] in ((), (1,))


def _prediction_kind(output: SampleOutput) -> Predictions:
    """What an output is, by its numbers and its name."""
    if output.distributions:
        return Predictions.PROBABILITIES
    shares = output.lowest is not None and output.highest is not None and 0 <= output.lowest <= output.highest <= 1
    classes = bool(output.classes) or (output.shape is not None and len(output.shape) == 2 and output.shape[1] > 1)
    return (
        Predictions.LOGITS
        if classes and not shares and not _VALUE_NAMES.search(output.name or "")
        else Predictions.VALUES
    )
