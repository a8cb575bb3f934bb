"""The rules that decide the kind of an output. `KIND_RULES`, at the end, lists them in order. Pure.

A rule returns MultiClass for any classifier with one distribution per row. `outputs.scores` refines that to Binary or
Segmentation once the shape of the combined output is known.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.config.base import OutputKind
from ensemble_runtime.config.combining.rules import LABEL_RULE, rule_traits
from ensemble_runtime.config.model_description import LastOperator, SampleOutput
from ensemblectl.importing.init.evidence import Evidence, Hints, InspectedModel, require_equal
from ensemblectl.importing.init.names import find_spread, is_mean_name, is_score_name, is_value_name
from ensemblectl.importing.init.rules import apply_rules
from ensemblectl.importing.init.rules.metadata import read_declared_task
from ensemblectl.importing.init.rules.objectives import complete_levels, decide_by_objectives
from ensemblectl.importing.init.rules.variances import decide_variance, split_mean_variance_option
from ensemblectl.importing.init.samples import (
    MAX_LOGIT,
    MatchedOutput,
    is_distribution,
    is_float,
    is_in_unit_range,
    is_label,
    is_single_value,
    row_shape,
)
from ensemblectl.importing.init.tasks import OutputTask, TaskOptions


@dataclass(frozen=True)
class OutputEvidence:
    """The evidence about one output."""

    output: MatchedOutput
    """The output to decide on, with the models that return it."""
    outputs: Sequence[MatchedOutput]
    """All outputs of the ensemble; the main output is first."""
    options: TaskOptions
    hints: Hints

    @property
    def is_main(self) -> bool:
        return self.output is self.outputs[0]


def decide_tasks(outputs: Sequence[MatchedOutput], evidence: Evidence) -> list[OutputTask]:
    """Return the task of each output.

    Raises:
        ModelInvalidError: The models contradict each other.
        ManifestError: `--task` does not fit the models.
    """
    options = split_mean_variance_option(evidence.options, outputs)
    tasks = []
    for output in outputs:
        task = apply_rules(KIND_RULES, OutputEvidence(output, outputs, options, evidence.hints))
        assert task is not None, "the last rule always decides"
        tasks.append(complete_levels(task, output))
    return tasks


def match_variance(evidence: OutputEvidence) -> OutputTask | None:
    """An output that `--task` or its name marks as a variance belongs to the output that holds the mean."""
    return decide_variance(evidence.output, evidence.outputs, evidence.options)


def use_output_option(evidence: OutputEvidence) -> OutputTask | None:
    """`--task OUTPUT=KIND` applies to the output that it names."""
    return evidence.options.by_output.get(evidence.output.name)


def match_mean(evidence: OutputEvidence) -> OutputTask | None:
    """The mean that belongs to a variance is a regression, and is as certain as the pair."""
    variances = [decide_variance(output, evidence.outputs, evidence.options) for output in evidence.outputs]
    for variance in reversed(variances):
        if variance and variance.mean == evidence.output.name:
            return replace(variance, kind=OutputKind.REGRESSION, spread=None, mean=None)
    return None


def use_shared_option(evidence: OutputEvidence) -> OutputTask | None:
    """`--task KIND` applies to the main output, and `--task regression` to all outputs."""
    shared = evidence.options.shared
    if shared and (evidence.is_main or shared.kind is OutputKind.REGRESSION):
        return shared
    return None


def match_labels(evidence: OutputEvidence) -> OutputTask | None:
    """One integer or string per row is a label. With a hard vote, so is a float that has integer values."""
    is_hard_vote = evidence.hints.rule == LABEL_RULE
    for sample in evidence.output.samples:
        is_float_label = is_hard_vote and sample.integral and is_single_value(sample)
        if not is_label(sample) and not is_float_label:
            return None
    return OutputTask(OutputKind.LABEL, "the models return no scores for them")


def use_objectives(evidence: OutputEvidence) -> OutputTask | None:
    """The objectives of training show quantiles, and models that predict different things."""
    return None if evidence.hints.has_saved_rule else decide_by_objectives(evidence.output)


def use_metadata(evidence: OutputEvidence) -> OutputTask | None:
    """The task in the models' metadata describes the main output."""
    output = evidence.output
    is_second_main = output.name == "end_logits"  # question answering has two equal outputs
    if not evidence.is_main and not is_second_main:
        return None
    tasks = [_read_metadata(model, sample) for model, sample in zip(output.models, output.samples, strict=True)]
    return _reconcile_tasks(output, tasks, preferred=tasks)


def use_last_operator(evidence: OutputEvidence) -> OutputTask | None:
    """The operator that computes an output shows its kind. The values of the other models must agree with it."""
    samples = evidence.output.samples
    by_operator = [_read_operator(sample) for sample in samples]
    tasks = [task or _read_values(sample) for task, sample in zip(by_operator, samples, strict=True)]
    return _reconcile_tasks(evidence.output, tasks, preferred=by_operator)


def use_sample_values(evidence: OutputEvidence) -> OutputTask | None:
    """Values that sum to 1 are class probabilities, and vectors of unit length are embeddings."""
    tasks = [_read_values(sample) for sample in evidence.output.samples]
    return _reconcile_tasks(evidence.output, tasks, preferred=tasks)


def extend_shared_option(evidence: OutputEvidence) -> OutputTask | None:
    """`--task KIND` also applies to other outputs without evidence, unless their name suggests plain values."""
    return None if is_value_name(evidence.output.name) else evidence.options.shared


def guess_mask(evidence: OutputEvidence) -> OutputTask | None:
    """Integers that are not single labels are a segmentation mask."""
    if evidence.output.is_float:
        return None
    return OutputTask(OutputKind.SEGMENTATION, "the sample outputs are integer masks", is_guess=True)


def guess_embedding_from_name(evidence: OutputEvidence) -> OutputTask | None:
    """A vector with a name such as `sentence_embedding` is an embedding."""
    output = evidence.output
    if "embed" in output.name.lower() and output.is_vector:
        return _guess(OutputKind.EMBEDDING, "its name", output)
    return None


def guess_quantiles_from_name(evidence: OutputEvidence) -> OutputTask | None:
    """Several values with a name such as `quantiles` are quantiles."""
    output = evidence.output
    has_several_values = output.shape[-1:] > (1,)
    if "quantile" in output.name.lower() and has_several_values:
        return _guess(OutputKind.QUANTILES, "its name", output)
    return None


def guess_mean_variance_from_name(evidence: OutputEvidence) -> OutputTask | None:
    """Two values with a name such as `mean_and_std` are the parameters of a Gaussian."""
    output = evidence.output
    spread = find_spread(output.name)
    if spread and is_mean_name(output.name) and output.shape[-1:] == (2,):
        return replace(_guess(OutputKind.MEAN_VARIANCE, "its name", output), spread=spread)
    return None


def guess_scores_from_class_names(evidence: OutputEvidence) -> OutputTask | None:
    """An output with class names holds class scores."""
    if evidence.output.has_class_names:
        return _guess_classifier("the models name classes", evidence.output)
    return None


def guess_scores_from_vote(evidence: OutputEvidence) -> OutputTask | None:
    """A user who asks for a vote expects class scores in the main output."""
    rule = evidence.hints.rule
    if evidence.is_main and rule is not None and rule_traits(rule).implies_classes:
        return _guess_classifier("--rule is a vote", evidence.output)
    return None


def guess_scores_from_name(evidence: OutputEvidence) -> OutputTask | None:
    """An output named `probabilities` or `logits` holds class scores, if its values fit that name."""
    output = evidence.output
    word = "prob" if output.is_bounded else "logit"
    if word in output.name.lower() and len(output.shape) <= 1:
        return _guess_classifier("its name", output)
    return None


def guess_logits_from_range(evidence: OutputEvidence) -> OutputTask | None:
    """A vector of moderate values, some of them negative, holds logits."""
    output = evidence.output
    if not output.is_like_logits or is_value_name(output.name):
        return None
    # A model that returns probabilities or one value in its main output rarely returns logits in another.
    can_main_be_logits = not any(main.distributions or is_single_value(main) for main in evidence.outputs[0].samples)
    if can_main_be_logits or is_score_name(output.name):
        return OutputTask(OutputKind.MULTI_CLASS, f"{_format_range(output)}, which looks like logits", is_guess=True)
    return None


def match_large_values(evidence: OutputEvidence) -> OutputTask | None:
    """Values that are all far from zero are a regression."""
    output = evidence.output
    if output.lowest > MAX_LOGIT or output.highest < -MAX_LOGIT:
        return OutputTask(OutputKind.REGRESSION, f"{_format_range(output)}, far from the range of logits")
    return None


def guess_regression(evidence: OutputEvidence) -> OutputTask:
    """Anything else is averaged as plain values."""
    return OutputTask(OutputKind.REGRESSION, _format_range(evidence.output), is_guess=True)


def _read_metadata(model: InspectedModel, sample: SampleOutput) -> OutputTask | None:
    """Return the task that one model's metadata declares for this output."""
    if not is_float(sample) or re.search("embed|hidden", sample.name or ""):
        return None
    task = read_declared_task(model)
    if task is None or task.kind is OutputKind.DETECTION:
        return None
    if task.kind is OutputKind.BINARY:  # XGBoost has the same objective for several labels
        has_one_label = row_shape(sample) in ((), (1,), (2,))
        return replace(task, kind=OutputKind.MULTI_CLASS if has_one_label else OutputKind.MULTI_LABEL)
    return task


def _read_operator(sample: SampleOutput) -> OutputTask | None:
    """Return the task that one model's last operator shows."""
    operator = sample.operator
    is_whole_model = operator in (LastOperator.CLASSIFIER, LastOperator.REGRESSOR)
    reason = f"the model is {operator}" if is_whole_model else f"the model ends in {operator}"
    if not is_float(sample):
        return OutputTask(OutputKind.SEGMENTATION, reason) if operator is LastOperator.ARGMAX else None
    if operator is LastOperator.REGRESSOR and not sample.distributions:
        return OutputTask(OutputKind.REGRESSION, reason)
    if operator is LastOperator.SIGMOID and not re.search("box|depth|image", sample.name or ""):
        return OutputTask(OutputKind.MULTI_CLASS if is_single_value(sample) else OutputKind.MULTI_LABEL, reason)
    if operator in (LastOperator.SOFTMAX, LastOperator.LOG_SOFTMAX, LastOperator.CLASSIFIER):
        is_one_probability = is_single_value(sample) and is_in_unit_range(sample)
        if is_distribution(sample) or is_one_probability:
            return OutputTask(OutputKind.MULTI_CLASS, reason)
    return None


def _read_values(sample: SampleOutput) -> OutputTask | None:
    """Return the task that one model's sample values show."""
    if sample.distributions:
        return OutputTask(OutputKind.MULTI_CLASS, "the sample outputs sum to 1")
    if sample.log_distributions:
        return OutputTask(OutputKind.MULTI_CLASS, "the sample outputs are log-probabilities")
    if sample.unit_norm:
        return OutputTask(OutputKind.EMBEDDING, "the sample outputs have unit length")
    return None


def _reconcile_tasks(
    output: MatchedOutput, tasks: Sequence[OutputTask | None], preferred: Sequence[OutputTask | None]
) -> OutputTask | None:
    """Return the first of the `preferred` tasks, provided that the models' `tasks` have one kind.

    Raises:
        ModelInvalidError: The models contradict each other.
    """
    decision = next(filter(None, preferred), None)
    if decision is None:
        return None
    models = [model for model, task in zip(output.models, tasks, strict=True) if task]
    kinds = [task.kind for task in filter(None, tasks)]
    reasons = {task.kind: task.reason for task in filter(None, tasks)}
    has_some_regressors = OutputKind.REGRESSION in kinds and len(set(kinds)) > 1
    if has_some_regressors and all(map(is_single_value, output.samples)):
        reason = "some members are regressors, and others return a probability"
        return OutputTask(OutputKind.REGRESSION, reason, is_guess=True)
    remedy = f"; choose a kind with --task {output.name}=KIND"
    require_equal(models, kinds, lambda kind: f"returns {kind} ({reasons[kind]})", remedy)
    return decision


def _guess(kind: OutputKind, clue: str, output: MatchedOutput) -> OutputTask:
    return OutputTask(kind, f"{clue}, and {_format_range(output)}", is_guess=True)


def _guess_classifier(clue: str, output: MatchedOutput) -> OutputTask:
    kind = OutputKind.MULTI_LABEL if output.is_like_sigmoids else OutputKind.MULTI_CLASS
    return _guess(kind, clue, output)


def _format_range(output: MatchedOutput) -> str:
    return f"sample outputs range from {output.lowest:.3g} to {output.highest:.3g}"


KIND_RULES: Sequence[Callable[[OutputEvidence], OutputTask | None]] = (
    # The user's options, and pairs of a mean and a variance, which the options can name.
    match_variance,
    use_output_option,
    match_mean,
    use_shared_option,
    # What the models show, from the strongest evidence to the weakest.
    match_labels,
    use_objectives,
    use_metadata,
    use_last_operator,
    use_sample_values,
    # Outputs about which the models show nothing certain.
    extend_shared_option,
    guess_mask,
    guess_embedding_from_name,
    guess_quantiles_from_name,
    guess_mean_variance_from_name,
    guess_scores_from_class_names,
    guess_scores_from_vote,
    guess_scores_from_name,
    guess_logits_from_range,
    match_large_values,
    guess_regression,
)
