"""Pairs an output that holds a variance with the output that holds its mean. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config.base import OutputKind, Spread
from ensemble_runtime.errors import ManifestError
from ensemblectl.importing.init.names import find_spread, is_gaussian_pair
from ensemblectl.importing.init.samples import MatchedOutput, row_shape
from ensemblectl.importing.init.tasks import TASK_OPTION, OutputTask, TaskOptions
from ensemblectl.importing.init.tensors import squeeze


def split_mean_variance_option(options: TaskOptions, outputs: Sequence[MatchedOutput]) -> TaskOptions:
    """Rewrite `--task mean-variance` for models that return the mean and the variance as separate outputs."""
    shared = options.shared
    if shared is None or shared.kind is not OutputKind.MEAN_VARIANCE or len(outputs) == 1:
        return options
    names = [output.name for output in outputs if find_spread(output.name)] or [outputs[1].name]
    variances = dict.fromkeys(names, replace(shared, kind=OutputKind.VARIANCE))
    return TaskOptions(OutputTask(OutputKind.REGRESSION, TASK_OPTION), {**variances, **options.by_output})


def decide_variance(output: MatchedOutput, outputs: Sequence[MatchedOutput], options: TaskOptions) -> OutputTask | None:
    """Return the task of an output if `--task` or its name makes it the variance of another of `outputs`.

    Raises:
        ManifestError: `--task` declares a variance that has no mean, or has negative values.
    """
    stated = options.by_output.get(output.name)
    if stated is None:
        return _infer_variance(output, outputs, options)
    if stated.kind is not OutputKind.VARIANCE:
        return None
    name = output.name
    candidates = _list_possible_means(output, outputs, options)
    mean = _choose_mean(name, candidates)
    if mean is None:
        raise ManifestError(
            f"--task: '{name}' is a variance, but {len(candidates)} outputs could be its mean; expected one of "
            "the same shape"
        )
    spread = stated.spread or find_spread(name) or Spread.VARIANCE
    if not _can_encode(spread, output):
        raise ManifestError(
            f"--task: '{name}' has negative values; for a logarithm pass --task {name}=variance:log-var or log-std"
        )
    return replace(stated, spread=spread, mean=mean)


def _infer_variance(output: MatchedOutput, outputs: Sequence[MatchedOutput], options: TaskOptions) -> OutputTask | None:
    spread = find_spread(output.name)
    if spread is None or not _can_encode(spread, output):
        return None
    mean = _choose_mean(output.name, _list_possible_means(output, outputs, options))
    if mean is None:
        return None
    reason = f"the names '{mean}' and '{output.name}'"
    is_guess = not is_gaussian_pair(mean, output.name)
    return OutputTask(OutputKind.VARIANCE, reason, is_guess, spread=spread, mean=mean)


def _can_encode(spread: Spread, output: MatchedOutput) -> bool:
    """Return whether the sample values are possible in this encoding: only a logarithm can be negative."""
    is_negative = output.lowest < 0
    return not is_negative or spread in (Spread.LOG_VARIANCE, Spread.LOG_STD_DEV)


def _list_possible_means(variance: MatchedOutput, outputs: Sequence[MatchedOutput], options: TaskOptions) -> list[str]:
    shape = squeeze(row_shape(variance.samples[0]))
    candidates = []
    for output in outputs:
        sample = output.samples[0]
        stated = options.by_output.get(output.name)
        can_be_mean = stated.kind is OutputKind.REGRESSION if stated else find_spread(output.name) is None
        if can_be_mean and squeeze(row_shape(sample)) == shape and not sample.distributions:
            candidates.append(output.name)
    return candidates


def _choose_mean(variance: str, candidates: Sequence[str]) -> str | None:
    """Return the only candidate whose name fits the variance, or else the only candidate."""
    best = [name for name in candidates if is_gaussian_pair(name, variance)] or candidates
    return best[0] if len(best) == 1 else None
