"""The features that exclude each other, and why.

`EXCLUSIONS` is the source of the validation in both planes, of its messages, and of `docs/reference/combinations.md`.
Any two of `FEATURES` that it does not list work together, and `test_serve_feature_pairs.py` serves each such pair.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import product

from pydantic import ValidationError

from ensemble_runtime.config.base import OutputKind, Precision, format_path
from ensemble_runtime.config.combining.combination import FieldError, select_cascade_rule
from ensemble_runtime.config.combining.rules import RuleTraits, is_installed, rule_traits
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.transforms.spec import Transformable, find_app_options, has_side_effects
from ensemble_runtime.util.registry import PluginError

_Path = tuple[str | int, ...]
_Finder = Callable[[Transformable], Iterator[_Path]]


@dataclass(frozen=True)
class EnsembleFeature:
    """Something that an ensemble uses: a setting, or a property of its rule, a member or a tensor."""

    title: str
    """A noun phrase for messages and the reference page."""
    find_fields: _Finder
    """Yields the path of each field with which an ensemble uses the feature."""
    implies: tuple[EnsembleFeature, ...] = ()
    """The more general features that this one is a case of, and whose exclusions it shares."""


@dataclass(frozen=True)
class Exclusion:
    """Two features that an ensemble cannot use together. Two settings of members conflict only on the same member."""

    feature: EnsembleFeature
    """The feature at whose field the error is reported."""
    other: EnsembleFeature
    reason: str
    remedy: str = "remove one of them"

    def explain(self, other_field: _Path = ()) -> str:
        """Return the conflict and its reason, with the field that uses `other` if it is known."""
        place = f" (see `{format_path(other_field)}`)" if other_field else ""
        return f"{self.feature.title} cannot be combined with {self.other.title}{place}, because {self.reason}"

    def format_error(self, other_field: _Path = ()) -> str:
        """Return the message of a validation error."""
        return f"{self.explain(other_field)}; {self.remedy}"


# -- finding the fields that use a feature -----------------------------------------------------------------------------


def _match_field(path: _Path, is_used: Callable[[Transformable], object]) -> _Finder:
    def find(ensemble: Transformable) -> Iterator[_Path]:
        if is_used(ensemble):
            yield path

    return find


def _match_option(name: str, is_used: Callable[[Transformable], object]) -> _Finder:
    """Match an option of the first transform. If that is invalid, `check_transforms` names the faulty field later."""

    def find(ensemble: Transformable) -> Iterator[_Path]:
        with suppress(PluginError, ValidationError):
            if is_used(ensemble):
                yield "transforms", 0, "options", name

    return find


def _match_members(field: str, is_used: Callable[[Member], object]) -> _Finder:
    def find(ensemble: Transformable) -> Iterator[_Path]:
        for index, member in enumerate(ensemble.members):
            if is_used(member):
                yield "members", index, field

    return find


def _match_tensors(sides: tuple[str, ...], field: str, is_used: Callable[[TensorSpec], object]) -> _Finder:
    def find(ensemble: Transformable) -> Iterator[_Path]:
        for side in sides:
            for index, spec in enumerate(getattr(ensemble, side)):
                if is_used(spec):
                    yield side, index, field

    return find


def _find_rules(has_trait: Callable[[RuleTraits], bool], ensemble: Transformable) -> Iterator[_Path]:
    if has_trait(rule_traits(ensemble.combination.rule)):
        yield "combination", "rule"
    for index, spec in enumerate(ensemble.outputs):
        if spec.rule is not None and has_trait(rule_traits(spec.rule)):
            yield "outputs", index, "rule"


def _find_unbounded_rule(ensemble: Transformable) -> Iterator[_Path]:
    rule = select_cascade_rule(ensemble.combination, ensemble.outputs)
    if not is_installed(rule) or rule_traits(rule).supports_cascade:
        return
    if rule == ensemble.combination.rule:
        yield "combination", "rule"
    else:
        yield "outputs", [spec.rule for spec in ensemble.outputs].index(rule), "rule"


# -- the properties of rules, members and tensors that some feature excludes -------------------------------------------

PER_ROW_RULE = EnsembleFeature("a per-row rule such as Stacking", partial(_find_rules, lambda traits: traits.per_row))
ALL_MEMBERS_RULE = EnsembleFeature(
    "a rule such as Stacking or Concatenate", partial(_find_rules, lambda traits: traits.needs_all_members)
)
TRANSFORM_RULE = EnsembleFeature("the rule Transform", partial(_find_rules, lambda traits: not traits.combines))
UNBOUNDED_RULE = EnsembleFeature("a rule such as Median or Stacking", _find_unbounded_rule)
UNSPLITTABLE_FORMAT = EnsembleFeature(
    "formats other than ONNX",
    _match_members("model", lambda member: not format_info(member.model.format).supports_partitioning),
)
PREPARE = EnsembleFeature("`prepare`", _match_members("prepare", lambda member: member.prepare))
MEMBER_COLUMNS = EnsembleFeature("a member's `columns`", _match_members("columns", lambda member: member.columns))
MEMBER_RETURNS = EnsembleFeature("a member's `returns`", _match_members("returns", lambda member: member.returns))
MEMBER_CLASSES = EnsembleFeature("a member's `classes`", _match_members("classes", lambda member: member.classes))
INT8 = EnsembleFeature("INT8", _match_members("precision", lambda member: member.precision is Precision.INT8))
FP32_STRICT = EnsembleFeature(
    "FP32Strict", _match_members("precision", lambda member: member.precision is Precision.FP32_STRICT)
)
TEXT = EnsembleFeature("text tensors", _match_tensors(("inputs", "outputs"), "datatype", lambda spec: spec.text))
VARIABLE_INPUTS = EnsembleFeature(
    "variable input dimensions", _match_tensors(("inputs",), "shape", lambda spec: not spec.fixed)
)
COMPUTED_OUTPUTS = EnsembleFeature(
    "Detection, Label or Uncertainty outputs",
    _match_tensors(("outputs",), "kind", lambda spec: spec.kind is OutputKind.DETECTION or spec.is_derived),
)
SIDE_EFFECTS = EnsembleFeature("functions with side effects", _match_option("sideEffects", has_side_effects))
WEB_APP = EnsembleFeature("a web app", _match_option("app", find_app_options))
LATER_TRANSFORMS = EnsembleFeature(
    "further transforms", _match_field(("transforms", 1), lambda spec: len(spec.transforms or ()) > 1)
)
GRPC = EnsembleFeature("gRPC", _match_field(("serving", "grpcPort"), lambda spec: spec.serving.grpc_port))

# -- the features that a user turns on ---------------------------------------------------------------------------------

LEVELS = EnsembleFeature("stack levels", _match_tensors(("inputs",), "stack", lambda spec: spec.stack))
SHADOWS = EnsembleFeature("shadows", _match_members("shadow", lambda member: member.shadow))
CASCADE = EnsembleFeature("a cascade", _match_field(("combination", "cascade"), lambda spec: spec.combination.cascade))
QUORUM = EnsembleFeature("a quorum", _match_field(("serving", "quorum"), lambda spec: spec.serving.quorum))
TRANSFORMS = EnsembleFeature("transforms", _match_field(("transforms",), lambda spec: spec.transforms))
PREDICTION_LOG = EnsembleFeature(
    "the prediction log", _match_field(("serving", "predictionLog"), lambda spec: spec.serving.prediction_log)
)
STACKING_RULE = EnsembleFeature(
    "the rule Stacking",
    partial(_find_rules, lambda traits: traits.needs_model),
    implies=(PER_ROW_RULE, ALL_MEMBERS_RULE, UNBOUNDED_RULE),
)
PARTITION = EnsembleFeature("`partition`", _match_members("partition", lambda member: member.partition))
OPTIMIZE = EnsembleFeature("`ensemblectl optimize`", lambda _: iter(()))
"""A command, which no field turns on. It calls `explain_exclusion`."""

FEATURES = (LEVELS, SHADOWS, CASCADE, QUORUM, TRANSFORMS, PREDICTION_LOG, STACKING_RULE, PARTITION, OPTIMIZE)

_NEEDS_LOWER_LEVELS = "higher levels need every member below them"
_HAS_OWN_API = "its clients send and get what the app defines"
_RUNS_BARE_GRAPH = "a split model runs without the steps before and after its graph"
_NEEDS_FIXED_TENSORS = "the two devices exchange numeric tensors of a fixed size"

EXCLUSIONS = (
    Exclusion(CASCADE, LEVELS, _NEEDS_LOWER_LEVELS),
    Exclusion(QUORUM, LEVELS, _NEEDS_LOWER_LEVELS),
    Exclusion(OPTIMIZE, LEVELS, "it runs each member alone, and higher levels need those below them"),
    Exclusion(OPTIMIZE, SIDE_EFFECTS, "it runs each record many times"),
    Exclusion(GRPC, WEB_APP, _HAS_OWN_API, "remove the port"),
    Exclusion(WEB_APP, LATER_TRANSFORMS, _HAS_OWN_API, "move those steps into the app"),
    Exclusion(PARTITION, LEVELS, "a split model receives all inputs, and not those of its level"),
    Exclusion(
        PER_ROW_RULE,
        LEVELS,
        "the highest level already takes the place of such a rule",
        "use WeightedMean, and make the final model a member of the highest level",
    ),
    Exclusion(CASCADE, SHADOWS, "a shadow is compared with the result of all members on every row"),
    Exclusion(SHADOWS, TRANSFORM_RULE, "there is no combined row to compare a shadow with"),
    Exclusion(PARTITION, MEMBER_RETURNS, _RUNS_BARE_GRAPH),
    Exclusion(CASCADE, UNBOUNDED_RULE, "the rule has no bound on the effect of the remaining members"),
    Exclusion(QUORUM, ALL_MEMBERS_RULE, "the rule needs the values of every member"),
    Exclusion(PARTITION, UNSPLITTABLE_FORMAT, "only ONNX graphs can be split"),
    Exclusion(PARTITION, PREPARE, _RUNS_BARE_GRAPH),
    Exclusion(PARTITION, MEMBER_COLUMNS, _RUNS_BARE_GRAPH),
    Exclusion(PARTITION, MEMBER_CLASSES, _RUNS_BARE_GRAPH),
    Exclusion(PARTITION, COMPUTED_OUTPUTS, _RUNS_BARE_GRAPH),
    Exclusion(PARTITION, TEXT, _NEEDS_FIXED_TENSORS),
    Exclusion(PARTITION, VARIABLE_INPUTS, _NEEDS_FIXED_TENSORS),
    Exclusion(PARTITION, INT8, "only a whole graph is quantized"),
    Exclusion(PARTITION, FP32_STRICT, "recurrent layers on a GPU may use TF32"),
)


def check_exclusions(ensemble: Transformable) -> Iterator[FieldError]:
    """Yield an error for each field that uses a feature which another one excludes."""
    for exclusion in EXCLUSIONS:
        for field in exclusion.feature.find_fields(ensemble):
            conflicts = [other for other in exclusion.other.find_fields(ensemble) if _can_conflict(field, other)]
            if conflicts:
                yield field, exclusion.format_error(conflicts[0])


def _can_conflict(field: _Path, other: _Path) -> bool:
    are_member_fields = field[0] == other[0] == "members"
    return not are_member_fields or field[1] == other[1]


def explain_exclusion(ensemble: Transformable, feature: EnsembleFeature) -> str | None:
    """Return why a command cannot apply a feature to an ensemble, or None if the table allows it."""
    for exclusion in EXCLUSIONS:
        if exclusion.feature is not feature:
            continue
        conflict = next(exclusion.other.find_fields(ensemble), None)
        if conflict is not None:
            return exclusion.explain(conflict)
    return None


def find_exclusion(first: EnsembleFeature, second: EnsembleFeature) -> Exclusion | None:
    """Return the exclusion between two features, in either order, or None if they work together."""
    pairs = [set(pair) for pair in product((first, *first.implies), (second, *second.implies))]
    return next((exclusion for exclusion in EXCLUSIONS if {exclusion.feature, exclusion.other} in pairs), None)
