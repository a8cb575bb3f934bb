"""Selects the outputs to combine, and matches them across the models. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_runtime.config.model_description import SampleOutput
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel, Names, most_common, require_equal
from ensemblectl.importing.init.names import is_intermediate_name, is_score_name
from ensemblectl.importing.init.samples import MatchedOutput, is_float, is_label, list_output_names, row_shape
from ensemblectl.importing.init.tasks import TaskOptions

_FIRST_UNNAMED = "output_0"


def match_outputs(evidence: Evidence, decisions: Decisions) -> list[MatchedOutput]:
    """Return the outputs that all models have; the main output is first.

    Raises:
        ModelInvalidError: A model has no usable output, or the models have none in common.
    """
    models = evidence.models
    selections = [_select_outputs(model, evidence.options) for model in models]
    names = _choose_names(models, selections)
    matches = [_match_names(model, own, names, decisions) for model, own in zip(models, selections, strict=True)]
    outputs = []
    for name in names:
        if all(name in match for match in matches):
            outputs.append(MatchedOutput(name, models, [match[name] for match in matches]))
    if not outputs:
        require_equal(models, list(map(tuple, selections)), lambda selected: f"returns {', '.join(selected)}")
    main = outputs[0]
    is_unnamed = main.name == _FIRST_UNNAMED and not any(map(_has_output_names, models))
    if is_unnamed and main.name not in evidence.options.by_output:
        outputs[0] = replace(main, name=_invent_name(main))
    return outputs


def _select_outputs(model: InspectedModel, options: TaskOptions) -> dict[str, int]:
    """Return the indices of a model's outputs to combine, by name; the main output is first."""
    samples = model.sample.outputs
    names = list_output_names(model)
    usable = [index for index, name in enumerate(names) if _is_tensor(samples[index]) and not options.is_skipped(name)]
    floats = [index for index in usable if is_float(samples[index])]
    selected = _select_floats(model, floats, options) if floats else [_select_label(model, usable, options)]
    return {names[index]: index for index in selected}


def _is_tensor(sample: SampleOutput) -> bool:
    return sample.datatype is not None and sample.shape is not None


def _select_floats(model: InspectedModel, floats: Sequence[int], options: TaskOptions) -> list[int]:
    """Return the main output, which holds class scores if any does, and the others that are not its by-products."""
    samples = model.sample.outputs
    names = list_output_names(model)
    distributions = [index for index in floats if samples[index].distributions]
    scores = distributions or [index for index in floats if is_score_name(names[index])]
    main = scores[0] if scores else floats[0]
    selected = [main]
    for index in floats:
        is_requested = names[index] in options.by_output
        is_by_product = _is_by_product(samples[index], samples[main], has_scores=bool(scores))
        if index != main and (is_requested or not is_by_product):
            selected.append(index)
    return selected


def _is_by_product(sample: SampleOutput, main: SampleOutput, *, has_scores: bool) -> bool:
    """Return whether an output is only a step on the way to the main output."""
    if not sample.name:
        is_feature_map = len(row_shape(sample)) > max(1, len(row_shape(main)))
        return is_feature_map
    are_logits_of_main = main.distributions and "logit" in sample.name and sample.shape == main.shape
    return are_logits_of_main or (has_scores and is_intermediate_name(sample.name))


def _select_label(model: InspectedModel, usable: Sequence[int], options: TaskOptions) -> int:
    """Return the only output of a model without floats, which must be a label, a mask, or named by `--task`."""
    samples = model.sample.outputs
    names = list_output_names(model)
    if len(usable) == 1:
        index = usable[0]
        is_mask = len(row_shape(samples[index])) > 1
        if is_label(samples[index]) or is_mask or names[index] in options.by_output:
            return index
    listed = [f"'{name}' ({sample.kind or sample.datatype})" for name, sample in zip(names, samples, strict=True)]
    raise ModelInvalidError(
        f"{model.file}: returns {', '.join(listed) or 'nothing'}, expected floats, a label or a mask; export it with "
        "its probabilities"
    )


def _choose_names(models: Sequence[InspectedModel], selections: Sequence[Mapping[str, int]]) -> Names:
    """Return the most common list of output names, preferring the models whose format stores names."""
    named = [selection for model, selection in zip(models, selections, strict=True) if _has_output_names(model)]
    return most_common(tuple(selection) for selection in named or selections)


def _has_output_names(model: InspectedModel) -> bool:
    return any(sample.name for sample in model.sample.outputs)


def _match_names(
    model: InspectedModel, selection: Mapping[str, int], names: Names, decisions: Decisions
) -> dict[str, int]:
    """Return a model's output indices by the ensemble's names: by name, or else by position or by elimination."""
    matches = _match_ignoring_case(selection, names)
    missing = [name for name in names if name not in matches]
    spare = [name for name, index in selection.items() if index not in matches.values()]
    is_one_left = len(missing) == len(spare) == 1
    if matches and not is_one_left:
        return matches
    renames = dict(zip(missing, spare, strict=False))
    if len(names) > 1 or len(selection) > 1:
        listed = ", ".join(f"'{own}' is taken as '{name}'" for name, own in renames.items())
        decisions.add(
            f"{model.file}: output names differ, so {listed}; to change that, edit the member's `outputs`",
            is_guess=True,
        )
    return matches | {name: selection[own] for name, own in renames.items()}


def _match_ignoring_case(selection: Mapping[str, int], names: Names) -> dict[str, int]:
    lower_case = {name.lower(): index for name, index in selection.items()}
    indices = {**lower_case, **selection}
    matches = {}
    for name in names:
        index = indices.get(name, indices.get(name.lower()))
        if index is not None:
            matches[name] = index
    return matches


def _invent_name(output: MatchedOutput) -> str:
    """Return a name for a main output that no model names."""
    if any(sample.distributions for sample in output.samples):
        return "probabilities"
    are_logits = not output.is_like_sigmoids if output.has_class_names else output.is_like_logits
    return "logits" if output.is_float and are_logits else "output"
