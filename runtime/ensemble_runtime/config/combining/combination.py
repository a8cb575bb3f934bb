"""The combination rule and cascade settings, and their validation against outputs and members."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Annotated, Self

from pydantic import Field, model_validator

from ensemble_runtime.config.base import (
    MAX_MEMBERS,
    Certainty,
    Name,
    OutputKind,
    Predictions,
    RuleName,
    SameAnswer,
    Schema,
    optional,
)
from ensemble_runtime.config.combining.rules import (
    DEFAULT_RULE,
    LABEL_RULE,
    MEAN_REPLACEMENTS,
    builtin_rules,
    is_installed,
    rule_traits,
)
from ensemble_runtime.config.member import MAX_PADDED_TEXT_BYTES, Member, ModelSource, TensorSpec

FieldError = tuple[tuple[str | int, ...], str]
"""The path of an invalid field, and the error message."""


Threshold = Annotated[float, Field(ge=0, allow_inf_nan=False)]
"""The confidence at which a row exits a cascade, in the measure of `Cascade.thresholds_of`."""
Agreement = Annotated[float, Field(gt=0.5, lt=1)]
"""The share of predictions with the same class as the full ensemble's."""


_OUTPUT_FIELDS = (
    *("kind", "predictions", "axis", "of", "threshold", "spread", "quantiles", "detection"),
    *("link", "temperature", "offsets"),
)

_DEFAULT_AUDIT_RATIO = 0.01
"""The default of `Cascade.audit` when rows exit by thresholds."""

_DEFAULT_LABEL_THRESHOLD = 0.5

_EXPENSIVE_FACTOR = 1.3
"""The last member gets its own stage if it costs more than this multiple of the second stage's mean."""


class UnderLoad(Schema):
    """Relaxed cascade settings that apply under backpressure."""

    agreement: Agreement = Field(description="Target agreement with the full ensemble under backpressure.")
    thresholds: tuple[Threshold, ...] = Field(
        (),
        max_length=MAX_MEMBERS,
        description="Thresholds under backpressure. `ensemblectl evaluate --write` finds them.",
    )


class Cascade(Schema):
    """Early exit: members run in stages, and a row continues only while the remaining members can change its class."""

    same_answer: SameAnswer | None = Field(
        None, description="Always: every row gets the same class as from the full ensemble."
    )
    agreement: Agreement | None = Field(
        None, description="Alternative to sameAnswer: the target share of rows with the full ensemble's class."
    )
    stages: tuple[tuple[Name, ...], ...] = Field(
        (), max_length=MAX_MEMBERS, description="Members of each stage. By default the cheapest run first."
    )
    reached: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field(
        (),
        max_length=MAX_MEMBERS,
        description="Share of rows that reaches each stage, for planning. Default: all.",
    )
    thresholds: tuple[Threshold, ...] = Field(
        (),
        max_length=MAX_MEMBERS,
        description=(
            "Confidence at which a row exits, for each stage but the last. `ensemblectl evaluate --write` finds them."
        ),
    )
    thresholds_of: Certainty = Field(
        Certainty.MARGIN,
        description=(
            "Confidence measure. A row exits if: Margin: the top class leads by at least the threshold. "
            "Entropy: the entropy in nats is below it. Votes: the share of members so far that vote for the "
            "top class is above it. With GeometricMean the margin is in log space, and with HardVote all three are "
            "computed on the votes."
        ),
    )
    audit: float | None = Field(
        None,
        ge=0,
        le=1,
        description="Share of rows that all members check after the response. Default: 0.01 with agreement.",
    )
    under_load: UnderLoad | None = Field(None, description="Relaxed settings that apply under backpressure.")

    @property
    def audited(self) -> float:
        """The share of rows that all members eventually see."""
        return (0.0 if self.agreement is None else _DEFAULT_AUDIT_RATIO) if self.audit is None else self.audit


class Combination(Schema):
    """The combination rule and its parameters."""

    rule: RuleName = Field(
        DEFAULT_RULE,
        description=f"Combination rule: {', '.join(builtin_rules(lambda _: True))}, or the name of a plug-in. "
        "With Transform, a transform combines the members' outputs.",
    )
    predictions: Predictions = Field(
        Predictions.PROBABILITIES, description="Default form of the members' outputs. Logits are converted per member."
    )
    trim: float = Field(0.2, ge=0, lt=0.5, description="For TrimmedMean: the share of members cut off at each end.")
    iou_threshold: float | None = optional(
        "For WeightedBoxesFusion and NMS: the IoU above which two boxes show one object. Default: 0.55.", gt=0, le=1
    )
    model: ModelSource | None = Field(None, description="For Stacking: the model that combines the members' outputs.")
    cascade: Cascade | None = Field(
        None, description="Early exit: run only the members that a row needs. By default all run."
    )

    @model_validator(mode="after")
    def _check_model(self) -> Self:
        needs_model = rule_traits(self.rule).needs_model
        if is_installed(self.rule) and needs_model != (self.model is not None):
            rules = self.rule if needs_model else ", ".join(builtin_rules(lambda traits: traits.needs_model))
            raise ValueError(f"`model` is required by rule {rules} and by no other")
        if self.model is not None and self.model.secret_name is not None and self.model.sha256 is None:
            raise ValueError("`model.sha256` is missing; it is required for a model that is fetched with a Secret")
        return self

    def stacked_input(self, outputs: Sequence[TensorSpec], members: int) -> TensorSpec:
        """Return the input of the stacking model: the members' values concatenated along the last axis."""
        output = next(spec for spec in outputs if not spec.is_derived)
        shape = (*output.shape[:-1], members * output.shape[-1]) if output.shape else (members,)
        return TensorSpec(name="members", datatype=output.datatype, shape=shape, max_length=output.max_length)

    def contradictions(self, outputs: Sequence[TensorSpec]) -> Iterator[FieldError]:
        """Yield the path and message of each error that prevents the rule from combining these outputs."""
        if rule_traits(self.rule).combines:
            yield from self._check_outputs(outputs)

    def _check_outputs(self, outputs: Sequence[TensorSpec]) -> Iterator[FieldError]:
        rule, traits = self.rule, rule_traits(self.rule)
        if traits.needs_model and (count := sum(not spec.is_derived for spec in outputs)) > 1:
            yield ("combination", "rule"), f"rule {rule} gives one output, apart from derived labels; got {count}"
        for i, spec in enumerate(outputs):
            place, last, own = ("outputs", i, "shape"), spec.shape[-1:], self.of(spec, outputs)
            if spec.text and spec.kind is None and (message := self._check_text(spec, outputs)):
                yield (("outputs", i, "rule") if spec.rule else ("combination", "rule")), message
            if spec.rule is not None and (traits.per_row or rule_traits(spec.rule).per_row):
                per_row = rule if traits.per_row else spec.rule
                message = f"got {spec.rule}; rule {per_row} combines all outputs together; remove this field"
                yield ("outputs", i, "rule"), message
            if rule_traits(own.rule).output_shape is not None and not all(other.fixed for other in outputs):
                shape = next(list(other.shape) for other in (spec, *outputs) if not other.fixed)
                yield place, f"got {shape}, expected a fixed shape, which rule {own.rule} requires"
            if spec.kind is None and own.works_across_classes and last in ((), (1,)):
                yield (
                    place,
                    f"rule {own.rule} on {own.predictions} works along the classes; expected a last dimension of 2 or "
                    f"more, got {list(spec.shape)}. For plain numbers set combination.predictions: Values; for one "
                    "probability or logit set the output's `kind: Binary`",
                )
            if traits.needs_model and last == (-1,):
                yield (
                    place,
                    f"rule {rule} concatenates the members' values along the last dimension; "
                    f"expected a fixed size, got {list(spec.shape)}",
                )

    def _check_text(self, output: TensorSpec, outputs: Sequence[TensorSpec]) -> str:
        """Return why a text output cannot be combined, or "". The main rule is for numeric outputs, if any."""
        rule = output.rule or (self.rule if all(spec.text for spec in outputs) else LABEL_RULE)
        traits = rule_traits(self.rule)
        is_voted_on = rule_traits(rule).votes or (output.rule is None and rule == DEFAULT_RULE)
        if not traits.needs_model and (is_voted_on or traits.per_row or not is_installed(rule)):
            return ""
        return (
            f"rule {output.rule or self.rule} needs numbers, and '{output.name}' is text, which is voted on: HardVote"
        )

    def of(self, output: TensorSpec, outputs: Sequence[TensorSpec] = ()) -> Combination:
        """Return the rule of one output, and the form in which members hand its values to that rule.

        Members convert their results for an output with a `kind`: a distribution over classes arrives as
        Probabilities, and anything else as Values. Only multi-class logits on the last axis arrive unconverted.
        Labels have no mean, so they are voted on.
        """
        if output.kind is not None:
            return self._of_kind(output)
        if not rule_traits(self.rule).combines:
            return self
        if rule_traits(self.rule).per_row or (output.rule is None and not self._holds_labels(output, outputs)):
            return self
        predictions = Predictions.VALUES if output.labels else self.predictions
        return self.model_copy(update={"rule": output.rule or LABEL_RULE, "predictions": predictions})

    def to_member_outputs(self, outputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
        """Return the outputs with which members are loaded.

        Members are also loaded without the combination: on a shard, and to be profiled. An output that this rule
        pads therefore names the rule itself.
        """
        if not rule_traits(self.rule).pads_members:
            return tuple(outputs)
        member_outputs = []
        for spec in outputs:
            inherits_rule = spec.kind in (OutputKind.EMBEDDING, OutputKind.QUANTILES) and spec.rule is None
            member_outputs.append(spec.model_copy(update={"rule": self.rule}) if inherits_rule else spec)
        return tuple(member_outputs)

    def _of_kind(self, output: TensorSpec) -> Combination:
        rule, predictions = output.rule or self.rule, Predictions.VALUES
        if output.has_probabilities and not output.has_sigmoid:
            predictions = output.handed_over(self.predictions)
        if output.is_derived and output.rule is None:
            rule = DEFAULT_RULE  # unused, because the output is computed from its source
        elif output.labels and output.rule is None:
            rule = LABEL_RULE
        elif rule_traits(rule).linear:
            rule = MEAN_REPLACEMENTS.get(output.kind, rule)
        return self.model_copy(update={"rule": rule, "predictions": predictions})

    def _holds_labels(self, output: TensorSpec, outputs: Sequence[TensorSpec]) -> bool:
        """Return whether an output holds labels. Among plain values, integers are counts unless there are scores."""
        among_scores = self.predictions is not Predictions.VALUES or any(spec.scores for spec in outputs)
        return output.text or (output.labels and among_scores)

    def of_others(self, members: Sequence[Member], outputs: Sequence[TensorSpec] = ()) -> Iterator[FieldError]:
        """Yield the path and message of each member whose `predictions` cannot be combined with the others."""
        plain = self.predictions is Predictions.VALUES and not any(spec.has_probabilities for spec in outputs)
        for i, member in enumerate(members):
            if member.predictions is not None and plain is not (member.predictions is Predictions.VALUES):
                yield (
                    ("members", i, "predictions"),
                    f"got {member.predictions}, while the other members return "
                    f"{'Values' if plain else 'class scores'}; plain values and distributions cannot be combined",
                )

    @property
    def works_across_classes(self) -> bool:
        """Whether the rule works across the classes of a row, along the last axis."""
        return self.predictions is Predictions.LOGITS or (
            self.predictions is Predictions.PROBABILITIES and rule_traits(self.rule).needs_classes
        )


def check_cascade(
    combination: Combination,
    outputs: Sequence[TensorSpec],
    members: Sequence[Member],
    *,
    evaluated: bool = True,
) -> Iterator[FieldError]:
    """Yield the errors of the cascade settings. Thresholds may be missing unless `evaluated` is true."""
    cascade, place = combination.cascade, ("combination", "cascade")
    if cascade is None:
        return
    yield from ((place, message) for message in _check_cascade_outputs(combination, outputs))
    staged = [name for stage in cascade.stages for name in stage]
    for name in staged:
        if name not in {member.name for member in members}:
            yield (*place, "stages"), f"no member is named '{name}'"
    if len(set(staged)) != len(staged) or not all(cascade.stages):
        yield (*place, "stages"), "expected each member once, and no empty stage"
    elif evaluated:
        yield from _check_thresholds(cascade, len(members) > len(staged))
    yield from (((*place, "reached"), message) for message in _check_reached(cascade, len(members)))


def select_cascade_rule(combination: Combination, outputs: Sequence[TensorSpec]) -> str:
    """Return the rule by whose result a cascade decides."""
    combined = _list_combined_outputs(outputs)
    return (combined[0].rule if len(combined) == 1 else None) or combination.rule


def _list_combined_outputs(outputs: Sequence[TensorSpec]) -> list[TensorSpec]:
    # A label without a rule of its own follows from the combined scores, and so needs no member.
    return [spec for spec in outputs if not spec.is_derived or spec.rule is not None]


def _check_cascade_outputs(combination: Combination, outputs: Sequence[TensorSpec]) -> Iterator[str]:
    """Yield the reasons why the outputs do not support a cascade."""
    combined = _list_combined_outputs(outputs)
    fitting = [spec for spec in combined if _has_cascade_scores(combination, spec)]
    if len(combined) != 1 or not fitting:
        others = ", ".join(repr(spec.name) for spec in combined if spec not in fitting)
        hint = f"; remove {others} from `outputs`" if len(fitting) == 1 else ""
        yield (
            "expected one output of fixed shape, with scores of two or more classes on its last axis or of kind "
            f"Binary, and only labels that are derived from it{hint}"
        )
    yield from _check_label_thresholds(select_cascade_rule(combination, outputs), outputs)


def _check_label_thresholds(rule: str, outputs: Sequence[TensorSpec]) -> Iterator[str]:
    thresholds = {spec.threshold or _DEFAULT_LABEL_THRESHOLD for spec in outputs if spec.kind is OutputKind.LABEL}
    if len(thresholds) > 1:
        yield f"the labels have the thresholds {sorted(thresholds)}, expected one for all; remove the other labels"
    elif thresholds - {_DEFAULT_LABEL_THRESHOLD} and is_installed(rule) and not rule_traits(rule).linear:
        yield f"rule {rule} has no bound for a label with a `threshold`; use SoftVote, or remove the cascade"


def _has_cascade_scores(combination: Combination, output: TensorSpec) -> bool:
    if output.kind is OutputKind.BINARY:
        return True
    return output.scores and output.fixed and combination.of(output).predictions is not Predictions.VALUES


def stage_count(cascade: Cascade, members: int) -> int:
    """Return the number of stages. Members that no stage lists form an additional last stage."""
    named = sum(map(len, cascade.stages))
    return len(cascade.stages) + (named < members) if named else 2


def members_per_row(cascade: Cascade, members: int) -> float:
    """Return the average number of members that a row passes, according to `reached`."""
    sizes = [len(stage) for stage in cascade.stages]
    return sum(size * share for size, share in zip((*sizes, members - sum(sizes)), cascade.reached, strict=False))


def _check_reached(cascade: Cascade, members: int) -> Iterator[str]:
    """Yield a message if `reached` does not match the stages."""
    shares, stages = cascade.reached, stage_count(cascade, members)
    if shares and len(shares) != stages:
        written = f"one for each of the {stages} stages" if cascade.stages else "2, because `stages` is not set"
        yield f"got {len(shares)} shares, expected {written}"
    elif shares and (shares[0] != 1 or any(later > before for before, later in pairwise(shares))):
        yield f"got {list(shares)}, expected shares that start at 1 and never increase"


def _check_thresholds(cascade: Cascade, rest: bool) -> Iterator[FieldError]:
    """Yield the errors of the exit criteria. `rest` says whether unlisted members form a last stage."""
    place = ("combination", "cascade")
    if (cascade.same_answer is None) is (cascade.agreement is None):
        yield place, "expected either `sameAnswer: Always` or `agreement`, e.g. 0.995"
    limits: list[tuple[tuple[str, ...], tuple[float, ...]]] = []
    if cascade.agreement is not None:
        limits.append((place, cascade.thresholds))
    if cascade.agreement is None and cascade.thresholds:
        yield (*place, "thresholds"), "thresholds require `agreement`; remove them or `sameAnswer`"
    if cascade.under_load is not None:
        limits.append(((*place, "underLoad"), cascade.under_load.thresholds))
        if cascade.agreement is not None and cascade.under_load.agreement >= cascade.agreement:
            yield (*place, "underLoad", "agreement"), f"expected less than `agreement`, {cascade.agreement:g}"
    for path, thresholds in limits:
        if cascade.thresholds_of is Certainty.VOTES:
            yield from (((*path, "thresholds"), message) for message in _check_vote_thresholds(cascade, thresholds))
        if not thresholds:
            yield (
                path,
                "`thresholds` are missing; `ensemblectl evaluate MANIFEST --data ROWS --write` finds them",
            )
        elif not cascade.stages:
            yield (*place, "stages"), "missing; thresholds require the members of each stage"
        elif len(thresholds) != len(cascade.stages) + rest - 1:
            expected = len(cascade.stages) + rest - 1
            yield (*path, "thresholds"), f"got {len(thresholds)}, expected {expected}: one for each stage but the last"


def _check_vote_thresholds(cascade: Cascade, thresholds: Sequence[float]) -> Iterator[str]:
    """Yield a message if the thresholds are not valid vote shares."""
    if thresholds and max(thresholds) > 1:
        yield f"got {max(thresholds):g}, expected vote shares of at most 1"
    elif thresholds and thresholds[0] < 1 and cascade.stages and len(cascade.stages[0]) == 1:
        yield "one member always agrees with itself; add members to the first stage, or set its threshold to 1"


def default_stages(rule: str, weights: Mapping[str, float], costs: Mapping[str, float]) -> tuple[tuple[str, ...], ...]:
    """Return cascade stages: the cheapest members that hold more than half of the weight, then the rest.

    No row can exit with less weight. More stages would leave few rows for each, and small batches cost almost as much
    as large ones. The last member gets its own stage if it is much more expensive than the rest.
    """
    unweighted = not rule_traits(rule).weighted or not any(weights.values())
    # A member of weight 0 decides nothing, however cheap it is.
    names = sorted(weights, key=lambda name: (not unweighted and not weights[name], costs[name]))
    shares = [1.0 if unweighted else weights[name] for name in names]
    first = next(i for i, head in enumerate(accumulate(shares), start=1) if 2 * head > sum(shares))
    head, left = names[:first], names[first:]
    alone = len(left) > 1 and costs[left[-1]] * len(left) > _EXPENSIVE_FACTOR * sum(costs[name] for name in left)
    stages = (head, left[:-1], left[-1:]) if alone else (head, left)
    return tuple(tuple(stage) for stage in stages if stage)


def can_cascade(combination: Combination, output: TensorSpec) -> bool:
    """Return whether the rule and this output support a cascade."""
    has_bound = rule_traits(select_cascade_rule(combination, [output])).supports_cascade
    return has_bound and not any(_check_cascade_outputs(combination, [output]))


def check_inputs(inputs: Sequence[TensorSpec]) -> Iterator[FieldError]:
    """Yield an error for each field of an input that is invalid, or valid only on outputs."""
    for i, spec in enumerate(inputs):
        if spec.classes:
            yield ("inputs", i, "classes"), "only outputs have classes; remove it"
        if spec.rule is not None:
            yield ("inputs", i, "rule"), "only outputs are combined; remove it"
        for field in _OUTPUT_FIELDS:
            if getattr(spec, field) is not None:
                yield ("inputs", i, field), "only outputs have this field; remove it"
        if spec.columns is not None:
            yield from _check_distinct(("inputs", i, "columns"), spec.columns)
            if spec.shape[-1:] != (len(spec.columns),):
                message = f"got {len(spec.columns)} names, expected one for each entry of the last dimension"
                yield ("inputs", i, "columns"), f"{message} of `shape`, {list(spec.shape)}"
        for message in _check_column_types(spec):
            yield ("inputs", i, "columnTypes"), message
        if spec.is_unpadded:
            message = f"got {spec.max_bytes}, expected at most {MAX_PADDED_TEXT_BYTES} for Text columns"
            yield ("inputs", i, "maxBytes"), f"{message}; only a transform's input can hold longer ones"


def _check_column_types(spec: TensorSpec) -> Iterator[str]:
    if spec.column_types is None:
        return
    columns = spec.columns or ()
    if len(spec.column_types) != len(columns):
        yield f"got {len(spec.column_types)} types, expected one for each of the {len(columns)} `columns`"
        return
    for name, column_type in zip(columns, spec.column_types, strict=True):
        if column_type.needs_text and not spec.text:
            yield f"column '{name}' is a {column_type}, which {spec.datatype} cannot hold; move it to a BYTES input"


def check_classes(
    outputs: Sequence[TensorSpec], members: Sequence[Member], combination: Combination
) -> Iterator[FieldError]:
    """Yield the errors in the class names of outputs and members."""
    for i, spec in enumerate(outputs):
        place = ("outputs", i, "classes")
        if spec.classes and (count := _class_count(spec)) not in (None, len(spec.classes)):
            yield place, f"got {len(spec.classes)} names, expected {count}: one for each class of `shape`"
        yield from _check_distinct(place, spec.classes)
    for i, member in enumerate(members):
        if member.classes:
            place = ("members", i, "classes")
            yield from _check_distinct(place, member.classes)
            yield from ((place, message) for message in _check_member_classes(member, outputs, combination))


def _class_count(spec: TensorSpec) -> int | None:
    """Return the number of class names that an output needs, or None if its elements are class indices."""
    if spec.kind is OutputKind.DETECTION or (spec.kind is not None and spec.labels):
        return None
    if spec.kind is OutputKind.BINARY:
        return 2
    return spec.shape[spec.axis_index] if spec.shape else 0


def _check_member_classes(member: Member, outputs: Sequence[TensorSpec], combination: Combination) -> Iterator[str]:
    named = [spec for spec in outputs if spec.classes]
    if not named:
        yield "no output names its classes; list them in the output's `classes`"
    for spec in named:
        if unknown := [name for name in member.classes if name not in set(spec.classes)]:
            yield f"'{unknown[0]}' is not among the `classes` of output '{spec.name}'"
        missing = [name for name in spec.classes if name not in set(member.classes)]
        is_optional = _class_count(spec) is None or combination.of(spec, outputs).predictions is not Predictions.VALUES
        if missing and (not is_optional or spec.kind is OutputKind.BINARY):
            yield (
                f"'{missing[0]}' is missing, and output '{spec.name}' has no value that can replace it; "
                "only multi-class Probabilities and Logits may lack a class"
            )


def _check_distinct(place: tuple[str | int, ...], names: Sequence[str]) -> Iterator[FieldError]:
    seen: set[str] = set()
    for name in names:
        if name in seen:
            yield place, f"'{name}' appears twice; expected distinct names"
            return
        seen.add(name)
