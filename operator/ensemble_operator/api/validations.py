"""CEL rules for the API server, beyond types and bounds.

The models are authoritative, because the operator validates every manifest with them. These rules repeat the checks
that `kubectl apply` should report at once, and add those that need the previous state. List types in the schema enforce
unique names.
"""

from __future__ import annotations

from collections.abc import Mapping

from pydantic import BaseModel

from ensemble_operator.api.autoscaling import Autoscaling
from ensemble_operator.api.ensemble import DeviceChoice, EnsembleSpec, MemberSpec
from ensemble_operator.api.objective import Objective
from ensemble_operator.api.placement import Toleration
from ensemble_operator.api.pod_fields import Volume
from ensemble_operator.api.profile import ModelProfileSpec
from ensemble_operator.api.rollout import Rollout
from ensemble_operator.api.schema import Validation
from ensemble_runtime.config import Combination, ModelSource, Partition, Serving, TensorSpec, features
from ensemble_runtime.config.combining.rules import builtin_rules
from ensemble_runtime.config.explanation import BackgroundFile
from ensemble_runtime.config.prediction_log import PredictionLog
from ensemble_runtime.config.transforms.spec import TransformFile
from ensemble_runtime.config.verification import Verification

_EFFECTIVE_KINDS = (
    "(has(self.devices.kinds) ? self.devices.kinds : "
    "self.devices.simulated.size() > 0 ? ['Simulated'] : ['GPU', 'CPU'])"
)
_LAST_DIMENSION = "(o.shape.size() == 0 ? 1 : o.shape[o.shape.size() - 1])"
"""The last dimension of an output, or 1 for a scalar."""

# The API server knows only the built-in rules. The operator checks specs that name a plug-in.
_WEIGHTED = builtin_rules(lambda traits: traits.needs_positive_weight)
_WITH_MODEL = builtin_rules(lambda traits: traits.needs_model)
_WITHOUT_MODEL = builtin_rules(lambda traits: not traits.needs_model)
_ACROSS_CLASSES = builtin_rules(lambda traits: traits.needs_classes)
_WITHOUT_QUORUM = builtin_rules(lambda traits: traits.needs_all_members)
_MODEL_RULE = " or ".join(_WITH_MODEL)

_LOCATION_RULES = (
    Validation(
        "!self.uri.startsWith('file://.')",
        "file://. is relative to a manifest on a disk; a cluster needs file:///path (in the image), "
        "pvc://CLAIM/path, https://... or s3://...",
        ".uri",
    ),
    Validation(
        "!self.uri.startsWith('pvc://') || self.uri.matches('^pvc://[a-z0-9]([-a-z0-9.]*[a-z0-9])?/[^/]')",
        "expected pvc://CLAIM/path",
        ".uri",
    ),
    Validation(
        "!has(self.secretName) || !(self.uri.startsWith('pvc://') || self.uri.startsWith('file://'))",
        "only files that are fetched need credentials; this one is mounted",
        ".secretName",
    ),
)
"""The rules for the `uri` and `secretName` of a file that pods read."""


def _immutable(tensors: str) -> Validation:
    """Forbid changes to names, types and shapes, on which clients depend. `maxLength` may change.

    Clients see neither stacked inputs nor the tensors behind transforms. `api.signature` covers what they see instead.
    """
    names = f"{tensors}.map(t, !has(t.stack), t.name)"
    return Validation(
        "has(self.transforms) || has(oldSelf.transforms) || "
        f"(self.{names} == oldSelf.{names} && self.{tensors}.all(t, has(t.stack) || "
        f"oldSelf.{tensors}.exists(o, o.name == t.name && o.datatype == t.datatype && o.shape == t.shape)))",
        "names, datatypes and shapes cannot change: clients of the endpoint would break; create another ensemble",
        f".{tensors}",
    )


def _excludes(feature: features.EnsembleFeature, other: features.EnsembleFeature, rule: str, field: str) -> Validation:
    """Return a rule that repeats an entry of `features.EXCLUSIONS`, with its message."""
    exclusion = features.find_exclusion(feature, other)
    assert exclusion is not None
    return Validation(rule, exclusion.format_error(), field)


def _required_by_goal(goal: str, field: str) -> Validation:
    return Validation(
        f"!has(self.goal) || self.goal != '{goal}' || has(self.{field})",  # an empty default is validated as it is
        f"missing; goal {goal} needs it",
        f".{field}",
        "FieldValueRequired",
    )


def _unused_by_goals(goals: str, field: str) -> Validation:
    return Validation(
        f"!has(self.{field}) || !(self.goal in [{goals}])",
        "this goal does not use it; remove it, or choose another goal",
        f".{field}",
    )


_RULES: Mapping[type[BaseModel], tuple[Validation, ...]] = {
    EnsembleSpec: (
        Validation(
            "self.members.exists(m, !m.shadow)",
            "every member is a shadow; expected at least one that is combined",
            ".members",
        ),
        Validation(
            f"!(self.combination.rule in {_WEIGHTED}) || "
            "self.members.exists(m, !m.shadow && m.weight > 0.0) || self.members.all(m, m.shadow)",
            "all weights are 0; the rule needs a positive one on a member that is combined",
            ".members",
        ),
        Validation(
            f"!(self.combination.rule in {_WITH_MODEL}) || self.outputs.filter(o, !has(o.of)).size() == 1",
            f"{_MODEL_RULE} gives one output, apart from derived labels",
            ".combination.rule",
        ),
        Validation(
            f"!(self.combination.rule in {_WITH_MODEL}) || self.outputs.all(o, {_LAST_DIMENSION} != -1)",
            f"rule {_MODEL_RULE} concatenates the members' values along the last dimension; expected a fixed size",
            ".outputs",
        ),
        Validation(
            "self.combination.predictions == 'Values' || (self.combination.predictions == 'Probabilities' && "
            f"!(self.combination.rule in {_ACROSS_CLASSES})) || "
            "self.outputs.all(o, has(o.rule) || has(o.kind) || "
            f"!o.datatype.startsWith('FP') || {_LAST_DIMENSION} != 1)",
            "the rule works along the classes; expected a last dimension of 2 or more. "
            "For plain numbers set combination.predictions: Values",
            ".outputs",
        ),
        Validation(
            "!has(self.serving.quorum) || self.serving.quorum.minMembers <= self.members.filter(m, !m.shadow).size()",
            "expected at most the number of members that are not shadows",
            ".serving.quorum.minMembers",
        ),
        _excludes(
            features.QUORUM,
            features.ALL_MEMBERS_RULE,
            f"!has(self.serving.quorum) || !(self.combination.rule in {_WITHOUT_QUORUM})",
            ".serving.quorum",
        ),
        Validation(
            f"self.members.all(m, m.deviceKinds.exists(k, k in {_EFFECTIVE_KINDS}))",
            "a member's deviceKinds and spec.devices have no kind in common; that member could run nowhere",
            ".members",
        ),
        _excludes(
            features.PARTITION,
            features.VARIABLE_INPUTS,
            "self.inputs.all(t, t.shape.all(d, d > 0)) || self.members.all(m, !has(m.partition))",
            ".members",
        ),
        Validation(
            "!has(self.autoscaling) || (has(self.objective.p99Ms) && !has(self.objective.rate))",
            "autoscaling needs a latency target; set `p99Ms`, without `goal` and `rate`",
            ".objective",
        ),
        _immutable("inputs"),
        _immutable("outputs"),
    ),
    MemberSpec: (
        _excludes(
            features.PARTITION,
            features.UNSPLITTABLE_FORMAT,
            "!has(self.partition) || self.model.format == 'ONNX'",
            ".partition",
        ),
        Validation(
            "self.model.format != 'Tokenizer'",
            "a tokenizer is not a model; move it to `prepare`",
            ".model.format",
        ),
        Validation(
            "!has(self.prepare) || self.prepare.format in ['ONNX', 'Python', 'Tokenizer']",
            "expected ONNX, Python or Tokenizer",
            ".prepare.format",
        ),
        Validation(
            "!has(self.prepare) || (has(self.model.sha256) && has(self.prepare.sha256))",
            "needs the digests of both files, `model.sha256` and `prepare.sha256`",
            ".prepare",
        ),
        Validation(
            "(has(self.precision) && self.precision == 'INT8') == has(self.calibration)",
            "required by precision INT8 and by no other; use `ensemblectl optimize`",
            ".calibration",
        ),
        _excludes(features.PARTITION, features.PREPARE, "!has(self.prepare) || !has(self.partition)", ".partition"),
        Validation(
            "!has(self.prepare) || !has(self.prepare.secretName) || !has(self.model.secretName) || "
            "self.prepare.secretName == self.model.secretName",
            "expected the same as `model.secretName`; one Secret can hold the keys of both",
            ".prepare.secretName",
        ),
    ),
    ModelSource: (
        Validation("!has(self.truncation) || self.format == 'Tokenizer'", "only for format Tokenizer", ".truncation"),
        Validation(
            "self.format != 'Python' || (has(self.allowCode) && self.allowCode)",
            "format Python runs the file's code; if you trust it, set it to true",
            ".allowCode",
        ),
        Validation(
            "self.format != 'Python' || (has(self.className) && has(self.sha256))",
            "in a cluster, format Python needs `className` and `sha256`",
            ".format",
        ),
        *_LOCATION_RULES,
    ),
    TransformFile: _LOCATION_RULES,
    Verification: _LOCATION_RULES,
    BackgroundFile: _LOCATION_RULES,
    Combination: (
        Validation(
            f"!has(self.rule) || !(self.rule in {_WITH_MODEL}) || has(self.model)",
            f"missing; rule {_MODEL_RULE} needs it",
            ".model",
            "FieldValueRequired",
        ),
        Validation(
            f"!has(self.model) || !(self.rule in {_WITHOUT_MODEL})", f"only rule {_MODEL_RULE} takes a model", ".model"
        ),
        Validation(
            "!has(self.model) || !has(self.model.secretName) || has(self.model.sha256)",
            "missing; it is required for a model that is fetched with a Secret",
            ".model.sha256",
            "FieldValueRequired",
        ),
    ),
    Partition: (
        Validation(
            "self.objective != 'Memory' || has(self.latencyMs)",
            "missing; objective Memory needs it",
            ".latencyMs",
            "FieldValueRequired",
        ),
    ),
    Serving: (
        Validation(
            "!has(self.quorum) || self.quorum.deadlineMs < self.timeoutMs",
            "expected less than timeoutMs",
            ".quorum.deadlineMs",
        ),
    ),
    PredictionLog: (
        Validation(
            "!self.uri.startsWith('file://')",
            "the files of a pod are lost with it; a cluster needs pvc://CLAIM/path or an object store",
            ".uri",
        ),
    ),
    Objective: (
        _required_by_goal("Latency", "rate"),
        _required_by_goal("FewestDevices", "rate"),
        _required_by_goal("LowestCost", "rate"),
        _required_by_goal("Goodput", "p99Ms"),
        _unused_by_goals("'Throughput', 'Goodput'", "rate"),
        _unused_by_goals("'Latency'", "p99Ms"),
    ),
    Autoscaling: (Validation("self.maxDevices >= self.minReplicas", "expected at least minReplicas", ".maxDevices"),),
    TensorSpec: (
        Validation(
            "self.shape.all(d, d != 0)",
            "a dimension is 0; expected a positive size, or -1 for variable",
            ".shape",
        ),
    ),
    DeviceChoice: (
        Validation(
            "!has(self.kinds) || ('Simulated' in self.kinds) == (self.simulated.size() > 0)",
            "expected Simulated if and only if `simulated` lists devices",
            ".kinds",
        ),
    ),
    Rollout: (
        Validation(
            "!has(self.maxSurge) || !has(self.maxUnavailable) || "
            "!(string(self.maxSurge) in ['0', '0%'] && string(self.maxUnavailable) in ['0', '0%'])",
            "got 0, expected more than 0 because maxSurge is 0",
            ".maxUnavailable",
        ),
    ),
    Volume: (
        Validation(
            "[has(self.configMap), has(self.secret), has(self.persistentVolumeClaim), has(self.emptyDir), "
            "has(self.csi)].exists_one(given, given)",
            "expected exactly one of configMap, secret, persistentVolumeClaim, emptyDir, csi",
        ),
    ),
    Toleration: (
        Validation(
            "self.operator == 'Exists' || has(self.key)",
            "missing; operator Equal needs it",
            ".key",
            "FieldValueRequired",
        ),
        Validation("self.operator == 'Equal' || !has(self.value)", "operator Exists takes no value", ".value"),
    ),
    ModelProfileSpec: (
        Validation(
            "self.model.sha256 == oldSelf.model.sha256 && self.deviceType == oldSelf.deviceType && "
            "self.precision == oldSelf.precision && has(self.partition) == has(oldSelf.partition) && "
            "(!has(self.partition) || self.partition == oldSelf.partition) && "
            "has(self.rowBytes) == has(oldSelf.rowBytes) && "
            "(!has(self.rowBytes) || self.rowBytes == oldSelf.rowBytes)",
            "the model, device type and settings of a measurement cannot change; create another ModelProfile",
        ),
    ),
}

VALIDATIONS: Mapping[str, tuple[Validation, ...]] = {model.__name__: rules for model, rules in _RULES.items()}
"""The rules by model name, which is the title of the model's schema."""
