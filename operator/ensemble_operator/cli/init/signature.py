"""Infers an ensemble's inputs, outputs and prediction type from the signatures of its models. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from ensemble_runtime.config import Datatype, Precision, Predictions
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import (
    DescribedModel,
    ImagePreprocessing,
    Sample,
    SampleOutput,
    Signature,
    TensorSignature,
    TokenizerInfo,
)
from ensemble_runtime.config.rules import LABEL_RULE
from ensemble_runtime.errors import ModelInvalidError

ClassNames = tuple[str, ...]
_VALUE_NAMES = re.compile(r"variable|value|regress|predict(ed|ion)|embed|feature|box|mask|depth", re.IGNORECASE)
"""Output names that indicate plain values, even if the shape resembles class scores."""
_SCORE_NAMES = re.compile(r"logit|prob|score", re.IGNORECASE)
_Value = TypeVar("_Value", bound=Hashable)


@dataclass(frozen=True)
class InspectedModel:
    """A runnable model file with its signature and the result of a sample run."""

    file: str
    """The path or URI as given on the command line."""
    signature: Signature
    sample: Sample
    architecture: str | None = None
    """Fingerprint shared by files that differ only in their weights."""
    images: ImagePreprocessing | None = None
    """The published image preprocessing, if any."""
    tokenizer: TokenizerInfo | None = None
    """The tokenizer found next to the model, if any."""
    pairs: bool = False
    """Whether the published configuration indicates text pairs as input."""

    @property
    def inputs(self) -> list[TensorSignature]:
        """The inputs with the shapes used in the sample run."""
        pairs = zip(self.signature.inputs, self.sample.inputs, strict=True)
        return [tensor.model_copy(update={"shape": shape}) for tensor, shape in pairs]


@dataclass(frozen=True)
class EnsembleTensor:
    """An input or output of the ensemble."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    max_length: int | None = None
    comment: str = ""
    rule: str | None = None
    classes: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()


@dataclass(frozen=True)
class MemberOverrides:
    """Fields in which a member differs from the ensemble."""

    inputs: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    predictions: Predictions | None = None
    precision: Precision = Precision.FP32
    classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class EnsembleSignature:
    """The common signature of all members, and each member's overrides."""

    inputs: tuple[EnsembleTensor, ...]
    outputs: tuple[EnsembleTensor, ...]
    predictions: Predictions
    comment: str
    """Manifest comment that explains `predictions` if it was a guess."""
    overrides: tuple[MemberOverrides, ...]


def require_runnable(described: DescribedModel) -> InspectedModel:
    """Convert a model description into an `InspectedModel`.

    Raises:
        ModelInvalidError: The file cannot be a member.
    """
    if described.refused is not None or described.signature is None or described.sample is None:
        raise ModelInvalidError(f"{described.file}: {described.refused}")
    return InspectedModel(
        described.file,
        described.signature,
        described.sample,
        described.architecture,
        images=described.images,
        tokenizer=described.tokenizer,
        pairs=described.pairs,
    )


def merge_class_orders(per_model: Sequence[ClassNames]) -> tuple[ClassNames, list[ClassNames]]:
    """Return the ensemble's class list, and each model's own list if it differs.

    The order is the most common one among the models with the most classes; remaining classes are appended.

    Args:
        per_model: Each model's class names in output order; empty if the file does not declare them.
    """
    empty: list[ClassNames] = [()] * len(per_model)
    if not all(per_model):
        return (), empty
    per_model = _unify_case(per_model)
    most = max(map(len, per_model))
    first = Counter(names for names in per_model if len(names) == most).most_common(1)[0][0]
    classes = tuple(dict.fromkeys([*first, *(name for names in per_model for name in names)]))
    differing = [names if names != classes else () for names in per_model]
    if not any(differing) and classes == tuple(map(str, range(len(classes)))):
        return (), empty  # names that equal the indices add nothing
    return classes, differing


def reconcile_class_names(per_model: Sequence[ClassNames], columns: Sequence[int]) -> tuple[Sequence[ClassNames], str]:
    """Return the models' class names in one spelling, and a comment on any assumption made.

    A model without names but with the right number of scores is assumed to use the most common order. If two models
    have equally many classes and no name in common, names are dropped and classes are matched by index.

    Args:
        per_model: Each model's class names in output order; empty if unknown.
        columns: Each model's number of scores.
    """
    per_model = _unify_case(per_model)
    declared = [names for names in per_model if names]
    if not declared:
        return per_model, ""
    majority = Counter(declared).most_common(1)[0][0]
    spelled = [majority if _are_same_classes(names, majority) else names for names in per_model]
    if any(len(names) == len(majority) and not {*names} & {*majority} for names in spelled):
        return [()] * len(per_model), "files differ in what they call the classes; taken as they stand"
    if all(names or count == len(majority) for names, count in zip(spelled, columns, strict=True)) and not all(spelled):
        return [names or majority for names in spelled], "not all files tell their classes; taken to have this order"
    return spelled, ""


def _are_same_classes(names: ClassNames, majority: ClassNames) -> bool:
    """Return whether two lists differ only in case or in synonyms after a comma, as in ImageNet labels."""
    first = [[name.partition(",")[0].strip().casefold() for name in each] for each in (names, majority)]
    return first[0] == first[1]


def _unify_case(per_model: Sequence[ClassNames]) -> Sequence[ClassNames]:
    """Use the first spelling of each class name, so that NEGATIVE and negative are the same class."""
    if any(len({name.casefold() for name in names}) < len(names) for names in per_model):
        return per_model  # a model has classes that differ only in case
    spelling: dict[str, str] = {}
    return [tuple(spelling.setdefault(name.casefold(), name) for name in names) for names in per_model]


def _select_outputs(model: InspectedModel) -> list[int]:
    """Return the indices of the outputs to combine, preferring class scores to labels and features."""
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
    for candidates in (
        [i for i in numbers if outputs[i].distributions],
        [i for i in numbers if _SCORE_NAMES.search(outputs[i].name or "")],
        [] if any(outputs[i].name for i in numbers) else numbers[:1],
    ):
        if len(candidates) == 1:
            return [*candidates, *_box_outputs(outputs, candidates[0])]
    return numbers


def _box_outputs(outputs: Sequence[SampleOutput], scores: int) -> list[int]:
    """Return the indices of a detector's bounding-box outputs that match its scores output."""
    detections = (outputs[scores].shape or ())[1:-1]
    if not detections or outputs[scores].distributions:
        return []
    return [i for i, x in enumerate(outputs) if "box" in (x.name or "") and (x.shape or ())[1:-1] == detections]


def _label_outputs(models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
    """Return the index of each model's class-label output; the list is empty unless each has exactly one."""
    found = [
        tuple(i for i, output in enumerate(model.sample.outputs) if i not in indices and _is_label(output))
        for model, indices in zip(models, chosen, strict=True)
    ]
    is_unique = all(len(indices) == 1 for indices in (*found, *chosen))
    return found if is_unique else []


def _is_label(output: SampleOutput) -> bool:
    """Return whether an output is one class index or name per row."""
    named = output.datatype in (Datatype.INT32, Datatype.INT64, Datatype.BYTES)
    return named and output.shape is not None and output.shape[1:] in ((), (1,))


def _prediction_kind(output: SampleOutput) -> Predictions:
    """Classify an output as probabilities, logits or values, from its sample values and its name."""
    if output.distributions:
        return Predictions.PROBABILITIES
    in_unit_range = (
        output.lowest is not None and output.highest is not None and 0 <= output.lowest <= output.highest <= 1
    )
    classes = bool(output.classes) or (output.shape is not None and len(output.shape) == 2 and output.shape[1] > 1)
    return (
        Predictions.LOGITS
        if classes and not in_unit_range and not _VALUE_NAMES.search(output.name or "")
        else Predictions.VALUES
    )


def infer_signature(models: Sequence[InspectedModel]) -> EnsembleSignature:
    """Infer the common signature of the models.

    Raises:
        ModelInvalidError: The models are incompatible; the message names a file and the difference.
    """
    inputs, input_names = _infer_inputs(models)
    chosen = [_select_outputs(model) for model in models]
    kinds = [_prediction_kind(model.sample.outputs[indices[0]]) for model, indices in zip(models, chosen, strict=True)]
    models, classes, own_classes, assumed = _align_classes(models, [indices[0] for indices in chosen])
    labels = [] if Predictions.VALUES in kinds else _label_outputs(models, chosen)
    outputs, output_names = _infer_outputs(
        models, [[*indices, *more] for indices, more in zip(chosen, labels or [()] * len(models), strict=True)]
    )
    outputs = (
        replace(outputs[0], classes=classes, comment="; ".join(filter(None, (outputs[0].comment, assumed)))),
        *outputs[1:],
    )
    if labels or all(
        _is_label(model.sample.outputs[indices[0]]) for model, indices in zip(models, chosen, strict=True)
    ):
        outputs = (*outputs[:-1], replace(outputs[-1], rule=LABEL_RULE))
    predictions, comment = _infer_predictions(models, outputs[0], kinds)
    overrides = tuple(
        MemberOverrides(
            inputs=names,
            outputs=others,
            predictions=kind if kind is not predictions and predictions is Predictions.PROBABILITIES else None,
            precision=infer_precision(model),
            classes=member_classes,
        )
        for model, names, others, kind, member_classes in zip(
            models, input_names, output_names, kinds, own_classes, strict=True
        )
    )
    return EnsembleSignature(inputs, outputs, predictions, comment, overrides)


def _infer_inputs(models: Sequence[InspectedModel]) -> tuple[tuple[EnsembleTensor, ...], list[dict[str, str]]]:
    if any(tensor.name == "input_ids" for model in models for tensor in model.inputs):
        _require_shared_vocabulary(models)
    _require_equal(models, [len(model.inputs) for model in models], "takes", lambda count: f"{count} inputs")
    names = _most_common(tuple(str(x.name) for x in model.inputs) for model in models)
    input_indices = [_match_inputs(model, names) for model in models]
    tensors = []
    for i, name in enumerate(names):
        column = [model.inputs[indices[i]] for model, indices in zip(models, input_indices, strict=True)]
        tensors.append(_merge_tensors(models, column, name, "takes", _name_mismatch_comment(models, column, names)))
    maps = [
        _name_mapping([tensor.name for tensor in tensors], [x.name for x in model.inputs], indices)
        for model, indices in zip(models, input_indices, strict=True)
    ]
    return tuple(tensors), maps


def _require_shared_vocabulary(models: Sequence[InspectedModel]) -> None:
    """Reject language models that cannot share token inputs.

    Raises:
        ModelInvalidError: The vocabularies or the numbers of inputs differ.
    """
    advice = "with --text they take text, which each one's own tokenizer reads"
    if len({model.tokenizer.vocabulary for model in models if model.tokenizer}) > 1:
        raise ModelInvalidError(f"no ensemble: the same tokens stand for other words in each of these models; {advice}")
    names = [", ".join(str(tensor.name) for tensor in model.inputs) for model in models]
    other = next((i for i, model in enumerate(models) if len(model.inputs) != len(models[0].inputs)), None)
    if other is not None:
        raise ModelInvalidError(
            f"no ensemble: {models[0].file} takes {names[0]}, {models[other].file} {names[other]}; {advice}"
        )


def _name_mismatch_comment(
    models: Sequence[InspectedModel], column: Sequence[TensorSignature], names: Sequence[str]
) -> str:
    """Return a warning if a model's input was matched by elimination rather than by name."""
    for model, tensor in zip(models, column, strict=True):
        if tensor.name not in names and {x.name for x in model.inputs} & {*names}:
            return f"{model.file} has '{tensor.name}' in its place: see whether that means the same"
    return ""


def _match_inputs(model: InspectedModel, names: Sequence[str]) -> list[int]:
    """Return a model's input indices in the ensemble's order: by name, or by position if no name matches."""
    member_names = [str(x.name) for x in model.inputs]
    if not set(member_names) & set(names):
        return list(range(len(names)))
    missing, unmatched = (
        [n for n in names if n not in member_names],
        [i for i, n in enumerate(member_names) if n not in names],
    )
    if len(missing) > 1:
        raise ModelInvalidError(f"{model.file} takes {', '.join(member_names)}; the others take {', '.join(names)}")
    return [member_names.index(name) if name in member_names else unmatched[0] for name in names]


def _align_classes(
    models: Sequence[InspectedModel], indices: Sequence[int]
) -> tuple[Sequence[InspectedModel], tuple[str, ...], list[tuple[str, ...]], str]:
    """Return the models widened to all classes, the class list, each model's own list, and a comment."""
    found = [model.sample.outputs[index] for model, index in zip(models, indices, strict=True)]
    per_model, assumed = reconcile_class_names([x.classes for x in found], [(x.shape or (0,))[-1] for x in found])
    classes, overrides = merge_class_orders(per_model)
    comment = assumed if classes or not any(per_model) else ""
    if not any(overrides):
        return models, classes, overrides, comment
    widened = [_with_class_count(model, index, len(classes)) for model, index in zip(models, indices, strict=True)]
    return widened, classes, overrides, comment


def _with_class_count(model: InspectedModel, index: int, classes: int) -> InspectedModel:
    outputs = list(model.sample.outputs)
    outputs[index] = outputs[index].model_copy(update={"shape": (*(outputs[index].shape or ())[:-1], classes)})
    return replace(model, sample=model.sample.model_copy(update={"outputs": tuple(outputs)}))


def _infer_outputs(
    models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]
) -> tuple[tuple[EnsembleTensor, ...], list[dict[str, str]]]:
    _require_equal(models, [len(indices) for indices in chosen], "puts out", lambda count: f"{count} predictions")
    named = [
        tuple(str(model.sample.outputs[p].name or "") for p in indices)
        for model, indices in zip(models, chosen, strict=True)
    ]
    known = [names for names in named if all(names)]
    names = _most_common(known) if known else ()
    tensors, maps = [], []
    for i in range(len(chosen[0])):
        column = [model.sample.outputs[indices[i]] for model, indices in zip(models, chosen, strict=True)]
        name = names[i] if names else _default_output_name(column, i)
        unused = _unused_outputs_comment(models, chosen)
        tensors.append(_merge_tensors(models, column, name, "puts out", unused if i == 0 else ""))
    for model, indices in zip(models, chosen, strict=True):
        maps.append(_name_mapping([tensor.name for tensor in tensors], [x.name for x in model.sample.outputs], indices))
    return tuple(tensors), maps


def _name_mapping(
    ensemble_names: Sequence[str], member_names: Sequence[str | None], indices: Sequence[int]
) -> dict[str, str]:
    """Return the mapping from the ensemble's tensor names to a member's, for `members[].inputs` or `outputs`.

    The mapping is empty if the runtime can match the tensors by name or by position.
    """
    by_order = not set(ensemble_names) & set(member_names) and (
        len(indices) == len(member_names) or not any(member_names)
    )
    if by_order and list(indices) == list(range(len(indices))):
        return {}
    return {
        name: member_names[i] or str(i)
        for name, i in zip(ensemble_names, indices, strict=True)
        if name != member_names[i]
    }


def _unused_outputs_comment(models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]) -> str:
    """Return a comment that lists the first model's unused outputs."""
    outputs = models[0].sample.outputs
    others = [x.name or f"output {i}" for i, x in enumerate(outputs) if i not in chosen[0]]
    return f"the models also put out {', '.join(others[:5])}, left out here" if others else ""


def _default_output_name(column: Sequence[SampleOutput], index: int) -> str:
    if index:
        return f"output_{index}"
    kinds = {_prediction_kind(output) for output in column}
    return {Predictions.PROBABILITIES: "probabilities", Predictions.LOGITS: "logits"}.get(
        next(iter(kinds)) if len(kinds) == 1 else Predictions.PROBABILITIES, "output"
    )


def _merge_tensors(
    models: Sequence[InspectedModel], column: Sequence[TensorSignature], name: str, verb: str, comment: str = ""
) -> EnsembleTensor:
    """Merge the corresponding input or output of all models.

    Raises:
        ModelInvalidError: The shapes or datatypes are incompatible, or there is no batch axis.
    """
    rows = []
    for model, tensor in zip(models, column, strict=True):
        if not tensor.shape:
            raise ModelInvalidError(f"{model.file}: '{tensor.name}' has no batch axis; every row needs its own")
        rows.append(tensor.shape[1:])
    exact = [row for model, row in zip(models, rows, strict=True) if verb == "takes" and not _can_reshape(model)]
    shape = _common_shape(rows, exact)
    if shape is None:
        _require_equal(models, rows, verb, lambda row: f"'{name}' of shape {list(row)}")
        raise AssertionError("shapes that are alike have one in common")
    datatypes = [tensor.datatype or Datatype.FP32 for tensor in column]
    _require_equal(models, list(map(_datatype_family, datatypes)), verb, lambda sort: f"{sort} as '{name}'")
    longest = None
    if -1 in shape:
        longest = min(filter(None, (_max_length(model.sample, verb) for model in models)), default=None)
        comment = "; ".join(
            filter(None, (comment, "-1: any length up to maxLength, the same for all rows of a request"))
        )
    examples = next((tensor.examples for tensor in column if tensor.examples), ())
    return EnsembleTensor(_sanitize_name(name), _most_common(datatypes), shape, longest, comment, examples=examples)


def _max_length(sample: Sample, verb: str) -> int | None:
    """Return the `maxLength` of a tensor. For audio models the output length is unknown until `up` measures it."""
    if sample.samples is None:
        return sample.max_length
    return sample.samples if verb == "takes" else None


def _datatype_family(datatype: Datatype) -> str:
    return "text" if datatype is Datatype.BYTES else "fractions" if datatype.fractions else "whole numbers"


def _can_reshape(model: InspectedModel) -> bool:
    """Return whether the runtime adds and drops size-1 axes for a model, which needs declared shapes."""
    return format_info(model.signature.format).reshapes_inputs


def _common_shape(rows: Sequence[tuple[int, ...]], exact: Sequence[tuple[int, ...]]) -> tuple[int, ...] | None:
    """Return a shape that all models accept; a dimension that is fixed in one model is fixed in the result.

    Size-1 axes may differ, except among the shapes in `exact`, which the runtime cannot reshape.
    """
    plain = [tuple(size for size in row if size != 1) for row in rows]
    if len({len(row) for row in plain}) > 1 or len({tuple(size == 1 for size in row) for row in exact}) > 1:
        return None
    fixed = [{size for size in sizes if size != -1} for sizes in zip(*plain, strict=True)]
    if any(len(sizes) > 1 for sizes in fixed):
        return None
    sizes = iter([next(iter(sizes), -1) for sizes in fixed])
    return tuple(1 if size == 1 else next(sizes) for size in _most_common(exact or rows))


def _sanitize_name(name: str) -> str:
    """Convert a model's tensor name into one that is valid in a manifest."""
    return re.sub(r"[^A-Za-z0-9_.:/-]+", "_", name)[:128] or "tensor"


def _infer_predictions(
    models: Sequence[InspectedModel], output: EnsembleTensor, kinds: Sequence[Predictions]
) -> tuple[Predictions, str]:
    """Return the ensemble's prediction type, and a comment if it is a guess.

    Raises:
        ModelInvalidError: Some models return probabilities and others plain values.
    """
    if Predictions.PROBABILITIES in kinds:
        plain = [kind is Predictions.VALUES for kind in kinds]
        _require_equal(
            models, plain, "puts out", lambda x: f"{'numbers that do not' if x else 'probabilities that'} sum to 1"
        )
        return Predictions.PROBABILITIES, ""
    if Predictions.LOGITS in kinds:
        return Predictions.LOGITS, "scores of classes: each member gets a softmax. For plain numbers say Values"
    several = len(output.shape) == 1 and output.shape[0] != 1
    return Predictions.VALUES, "plain numbers. For scores of classes say Logits" if several else ""


def infer_precision(model: InspectedModel) -> Precision:
    """Return FP16 for a model whose runtime takes its precision from FP16 inputs or outputs."""
    types = {tensor.datatype for tensor in (*model.signature.inputs, *(model.signature.outputs or ()))}
    half = format_info(model.signature.format).has_fixed_precision and Datatype.FP16 in types
    return Precision.FP16 if half else Precision.FP32


def _most_common(values: Iterable[_Value]) -> _Value:
    """Return the most common value; the first one wins a tie."""
    return Counter(values).most_common(1)[0][0]


def _require_equal(
    models: Sequence[InspectedModel], values: Sequence[_Value], verb: str, describe: Callable[[_Value], str]
) -> None:
    """Require a property to be equal in all models.

    Raises:
        ModelInvalidError: The message names the first model that differs from the majority.
    """
    majority = _most_common(values)
    for model, value in zip(models, values, strict=True):
        if value != majority:
            other = models[list(values).index(majority)].file
            raise ModelInvalidError(f"no ensemble: {model.file} {verb} {describe(value)}, {other} {describe(majority)}")
