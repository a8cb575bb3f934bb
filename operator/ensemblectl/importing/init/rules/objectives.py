"""Finds out from the objectives of training what each model predicts: quantiles, a mean, or something else. Pure."""

from __future__ import annotations

import re
from dataclasses import replace

from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.model_description import TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.samples import MatchedOutput
from ensemblectl.importing.init.tasks import OutputTask, format_levels
from ensemblectl.util.messages import format_names

_Levels = tuple[float, ...]

_CENTER = "the target"
"""A mean and a median both estimate it, and are often blended on purpose."""
_OTHER_TARGETS = {
    r"rank:.*|lambdarank|rank_xendcg|YetiRank.*|PairLogit.*|Query.*|LambdaMart|Stochastic.*": "ranking scores",
    r"survival:cox": "hazard ratios",
    r"Cox": "log hazard ratios",
    r"SurvivalAft": "log survival times",
    r"Expectile|reg:expectileerror": "an expectile",
}
"""The statistic that a regressor predicts, by a pattern of its objective."""


def decide_by_objectives(output: MatchedOutput) -> OutputTask | None:
    """Return quantiles if all models have levels, a guess if they predict different things, or else None.

    Raises:
        ModelInvalidError: The levels differ, and a model has several.
    """
    levels = _find_levels(output)
    if len(set(levels)) > 1:
        return OutputTask(OutputKind.QUANTILES, "the models were trained with the quantile loss", quantiles=levels)
    files_by_target: dict[str, list[str]] = {}
    for model, tensor in zip(output.models, _list_declarations(output), strict=True):
        files_by_target.setdefault(_describe_target(tensor), []).append(model.file)
    if len(files_by_target) == 1:
        return None
    listed = [f"{target} in {format_names(files)}" for target, files in files_by_target.items()]
    reason = f"the models predict different things, which are averaged: {', but '.join(listed)}"
    return OutputTask(OutputKind.REGRESSION, reason, is_guess=True)


def complete_levels(task: OutputTask, output: MatchedOutput) -> OutputTask:
    """Return a task for quantiles with the levels that the models record. Any other task is unchanged.

    Raises:
        ManifestError: `--task` states other levels.
    """
    levels = _find_levels(output) if task.kind is OutputKind.QUANTILES else ()
    if not levels:
        return task
    completed = replace(task, quantiles=levels)
    if task.quantiles is not None and set(task.quantiles) != set(levels):
        raise ManifestError(
            f"--task: got the levels {format_levels(task)}, but the models have {format_levels(completed)}; omit them"
        )
    return completed


def has_levels_by_member(task: OutputTask, output: MatchedOutput) -> bool:
    """Return whether a task lists the one level of each model, and not those that all of them have."""
    has_one_quantile = task.axis is None and output.shape[-1:] in ((), (1,))
    return has_one_quantile and len(task.quantiles or ()) == len(output.models) > 1


def _list_declarations(output: MatchedOutput) -> list[TensorSignature]:
    tensors = []
    for model, index in zip(output.models, output.indices, strict=True):
        declared = model.signature.outputs or ()
        tensors.append(declared[index] if index < len(declared) else TensorSignature())
    return tensors


def _find_levels(output: MatchedOutput) -> _Levels:
    """Return the levels that all models share, or else the one of each model; none if any lacks them."""
    per_model = [tensor.quantiles for tensor in _list_declarations(output)]
    if not all(per_model):
        return ()
    if len(set(per_model)) == 1:
        return per_model[0]
    if any(len(levels) > 1 for levels in per_model):
        pairs = zip(output.models, per_model, strict=True)
        listed = format_names(f"{model.file} has {list(levels)}" for model, levels in pairs)
        raise ModelInvalidError(
            f"incompatible models: their quantiles differ ({listed}); combine them with `ensemblectl.save`"
        )
    return tuple(level for (level,) in per_model)


def _describe_target(tensor: TensorSignature) -> str:
    if tensor.quantiles not in ((), (0.5,)):
        return f"the quantile {','.join(map(str, tensor.quantiles))}"
    targets = (target for pattern, target in _OTHER_TARGETS.items() if re.fullmatch(pattern, tensor.objective))
    return next(targets, _CENTER)
