"""What model files have in common: the inputs, outputs and predictions of the ensemble that they can be. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from ensemble_runtime.config import Datatype, ModelFormat, Precision, Predictions, Rule
from ensemble_runtime.config.model_description import (
    DescribedModel,
    ImagePreprocessing,
    Sample,
    SampleOutput,
    Signature,
    TensorSignature,
    TokenizerInfo,
)
from ensemble_runtime.errors import ModelInvalidError

# A model file as `init` knows it, and what the manifest is to say of several. Pure.


@dataclass(frozen=True)
class InspectedModel:
    """A file that can be run, and what came of it."""

    file: str
    """As it was typed."""
    signature: Signature
    sample: Sample
    architecture: str | None = None
    """What it has in common with files that differ in weights alone."""
    images: ImagePreprocessing | None = None
    """What it was trained with, where its publisher tells."""
    tokenizer: TokenizerInfo | None = None
    """What lies beside a model of tokens."""
    pairs: bool = False
    """Whether it was trained with two texts a row, where its publisher tells."""

    @property
    def inputs(self) -> list[TensorSignature]:
        """With the shapes that were taken."""
        pairs = zip(self.signature.inputs, self.sample.inputs, strict=True)
        return [tensor.model_copy(update={"shape": shape}) for tensor, shape in pairs]


@dataclass(frozen=True)
class EnsembleTensor:
    """An input or output of the ensemble."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    max_length: int | None = None
    remark: str = ""
    rule: Rule | None = None
    classes: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()


@dataclass(frozen=True)
class MemberOverrides:
    """What one member has otherwise than the ensemble."""

    inputs: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    predictions: Predictions | None = None
    precision: Precision = Precision.FP32
    classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class EnsembleSignature:
    """What the manifest is to say of all members, and of each."""

    inputs: tuple[EnsembleTensor, ...]
    outputs: tuple[EnsembleTensor, ...]
    predictions: Predictions
    remark: str
    """Why these predictions, where that was a choice."""
    overrides: tuple[MemberOverrides, ...]


def require_runnable(described: DescribedModel) -> InspectedModel:
    """A described file as one that can be a member.

    Raises:
        ModelInvalidError: It cannot.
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


# One order for the classes of models that saw them in several. Pure.


ClassNames = tuple[str, ...]


def merge_class_orders(theirs: Sequence[ClassNames]) -> tuple[ClassNames, list[ClassNames]]:
    """The classes of an ensemble, and of each model its own where these are others, or in another order.

    The order is that of most models among those with the most classes; what only others have comes behind.

    Args:
        theirs: Of each model, in its order; nothing where its file does not tell.
    """
    nothing: list[ClassNames] = [()] * len(theirs)
    if not all(theirs):
        return (), nothing
    theirs = _unify_case(theirs)
    most = max(map(len, theirs))
    first = Counter(names for names in theirs if len(names) == most).most_common(1)[0][0]
    classes = tuple(dict.fromkeys([*first, *(name for names in theirs for name in names)]))
    own = [names if names != classes else () for names in theirs]
    if not any(own) and classes == tuple(map(str, range(len(classes)))):
        return (), nothing  # numbers that count the places say nothing new
    return classes, own


def reconcile_class_names(theirs: Sequence[ClassNames], columns: Sequence[int]) -> tuple[Sequence[ClassNames], str]:
    """The classes of models in one spelling, and what was assumed for it.

    One that tells none, though it has as many, is taken to have them in the order of most. Where two have the same
    number of classes and none in common, these are the same under other names, or no ensemble: then places count alone.

    Args:
        theirs: Of each model, in its order; nothing where neither its file nor its publisher tells.
        columns: How many scores each puts out.
    """
    theirs = _unify_case(theirs)
    told = [names for names in theirs if names]
    if not told:
        return theirs, ""
    usual = Counter(told).most_common(1)[0][0]
    spelled = [usual if _are_same_classes(names, usual) else names for names in theirs]
    if any(len(names) == len(usual) and not {*names} & {*usual} for names in spelled):
        return [()] * len(theirs), "files differ in what they call the classes; taken as they stand"
    if all(names or count == len(usual) for names, count in zip(spelled, columns, strict=True)) and not all(spelled):
        return [names or usual for names in spelled], "not all files tell their classes; taken to have this order"
    return spelled, ""


def _are_same_classes(names: ClassNames, usual: ClassNames) -> bool:
    """Whether they differ only in synonyms behind a comma, as names of ImageNet's classes do."""
    first = [[name.partition(",")[0].strip().casefold() for name in each] for each in (names, usual)]
    return first[0] == first[1]


def _unify_case(theirs: Sequence[ClassNames]) -> Sequence[ClassNames]:
    """The names as the first model spells them that has them: NEGATIVE and negative are one class."""
    if any(len({name.casefold() for name in names}) < len(names) for names in theirs):
        return theirs  # for one of them, case tells classes apart
    spelling: dict[str, str] = {}
    return [tuple(spelling.setdefault(name.casefold(), name) for name in names) for names in theirs]


# Which outputs of a model are its predictions, and of which kind they are. Pure.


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


def infer_signature(models: Sequence[InspectedModel]) -> EnsembleSignature:
    """Find what models have in common.

    Raises:
        ModelInvalidError: They cannot be one ensemble; the message names a file that differs, and in what.
    """
    inputs, input_names = _infer_inputs(models)
    chosen = [_select_outputs(model) for model in models]
    kinds = [_prediction_kind(model.sample.outputs[places[0]]) for model, places in zip(models, chosen, strict=True)]
    models, classes, own_classes, assumed = _align_classes(models, [places[0] for places in chosen])
    labels = [] if Predictions.VALUES in kinds else _label_outputs(models, chosen)
    outputs, output_names = _infer_outputs(
        models, [[*places, *more] for places, more in zip(chosen, labels or [()] * len(models), strict=True)]
    )
    outputs = (
        replace(outputs[0], classes=classes, remark="; ".join(filter(None, (outputs[0].remark, assumed)))),
        *outputs[1:],
    )
    if labels or all(_is_label(model.sample.outputs[places[0]]) for model, places in zip(models, chosen, strict=True)):
        outputs = (*outputs[:-1], replace(outputs[-1], rule=Rule.HARD_VOTE))
    predictions, remark = _infer_predictions(models, outputs[0], kinds)
    overrides = tuple(
        MemberOverrides(
            inputs=names,
            outputs=others,
            predictions=kind if kind is not predictions and predictions is Predictions.PROBABILITIES else None,
            precision=infer_precision(model),
            classes=theirs,
        )
        for model, names, others, kind, theirs in zip(
            models, input_names, output_names, kinds, own_classes, strict=True
        )
    )
    return EnsembleSignature(inputs, outputs, predictions, remark, overrides)


def _infer_inputs(models: Sequence[InspectedModel]) -> tuple[tuple[EnsembleTensor, ...], list[dict[str, str]]]:
    if any(tensor.name == "input_ids" for model in models for tensor in model.inputs):
        _require_shared_vocabulary(models)
    _require_equal(models, [len(model.inputs) for model in models], "takes", lambda count: f"{count} inputs")
    names = _most_common(tuple(str(x.name) for x in model.inputs) for model in models)
    placed = [_match_inputs(model, names) for model in models]
    tensors = []
    for i, name in enumerate(names):
        column = [model.inputs[places[i]] for model, places in zip(models, placed, strict=True)]
        tensors.append(_merge_tensors(models, column, name, "takes", _name_mismatch_comment(models, column, names)))
    maps = [
        _name_mapping([tensor.name for tensor in tensors], [x.name for x in model.inputs], places)
        for model, places in zip(models, placed, strict=True)
    ]
    return tuple(tensors), maps


def _require_shared_vocabulary(models: Sequence[InspectedModel]) -> None:
    """Refuse language models that cannot share tokens.

    Raises:
        ModelInvalidError: The same tokens mean something else to each, or not all take as much of them.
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
    """Tells of an input that a model calls otherwise than the ensemble, though it has the names of the others."""
    for model, tensor in zip(models, column, strict=True):
        if tensor.name not in names and {x.name for x in model.inputs} & {*names}:
            return f"{model.file} has '{tensor.name}' in its place: see whether that means the same"
    return ""


def _match_inputs(model: InspectedModel, names: Sequence[str]) -> list[int]:
    """The places of a model's inputs in the order of the ensemble's: by name; by position where no name is known."""
    theirs = [str(x.name) for x in model.inputs]
    if not set(theirs) & set(names):
        return list(range(len(names)))
    missing, left = [n for n in names if n not in theirs], [i for i, n in enumerate(theirs) if n not in names]
    if len(missing) > 1:
        raise ModelInvalidError(f"{model.file} takes {', '.join(theirs)}; the others take {', '.join(names)}")
    return [theirs.index(name) if name in theirs else left[0] for name in names]


def _align_classes(
    models: Sequence[InspectedModel], places: Sequence[int]
) -> tuple[Sequence[InspectedModel], tuple[str, ...], list[tuple[str, ...]], str]:
    """The models as if each had all classes, what these are, each model's own where they are others, and a remark."""
    found = [model.sample.outputs[place] for model, place in zip(models, places, strict=True)]
    theirs, assumed = reconcile_class_names([x.classes for x in found], [(x.shape or (0,))[-1] for x in found])
    classes, overrides = merge_class_orders(theirs)
    remark = assumed if classes or not any(theirs) else ""
    if not any(overrides):
        return models, classes, overrides, remark
    widened = [_with_class_count(model, place, len(classes)) for model, place in zip(models, places, strict=True)]
    return widened, classes, overrides, remark


def _with_class_count(model: InspectedModel, place: int, classes: int) -> InspectedModel:
    outputs = list(model.sample.outputs)
    outputs[place] = outputs[place].model_copy(update={"shape": (*(outputs[place].shape or ())[:-1], classes)})
    return replace(model, sample=model.sample.model_copy(update={"outputs": tuple(outputs)}))


def _infer_outputs(
    models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]
) -> tuple[tuple[EnsembleTensor, ...], list[dict[str, str]]]:
    _require_equal(models, [len(places) for places in chosen], "puts out", lambda count: f"{count} predictions")
    named = [
        tuple(str(model.sample.outputs[p].name or "") for p in places)
        for model, places in zip(models, chosen, strict=True)
    ]
    known = [names for names in named if all(names)]
    names = _most_common(known) if known else ()
    tensors, maps = [], []
    for i in range(len(chosen[0])):
        column = [model.sample.outputs[places[i]] for model, places in zip(models, chosen, strict=True)]
        name = names[i] if names else _default_output_name(column, i)
        left_out = _unused_outputs_comment(models, chosen)
        tensors.append(_merge_tensors(models, column, name, "puts out", left_out if i == 0 else ""))
    for model, places in zip(models, chosen, strict=True):
        maps.append(_name_mapping([tensor.name for tensor in tensors], [x.name for x in model.sample.outputs], places))
    return tuple(tensors), maps


def _name_mapping(ours: Sequence[str], theirs: Sequence[str | None], places: Sequence[int]) -> dict[str, str]:
    """What a member has to say of its tensors, so that each of ours is found at its place among theirs.

    Nothing where names decide alone; nor where no name is shared and the order is the same, or begins so in a tuple.
    """
    by_order = not set(ours) & set(theirs) and (len(places) == len(theirs) or not any(theirs))
    if by_order and list(places) == list(range(len(places))):
        return {}
    return {name: theirs[i] or str(i) for name, i in zip(ours, places, strict=True) if name != theirs[i]}


def _unused_outputs_comment(models: Sequence[InspectedModel], chosen: Sequence[Sequence[int]]) -> str:
    """What the first model puts out besides."""
    outputs = models[0].sample.outputs
    others = [x.name or f"output {i}" for i, x in enumerate(outputs) if i not in chosen[0]]
    return f"the models also put out {', '.join(others[:5])}, left out here" if others else ""


def _default_output_name(column: Sequence[SampleOutput], place: int) -> str:
    if place:
        return f"output_{place}"
    kinds = {_prediction_kind(output) for output in column}
    return {Predictions.PROBABILITIES: "probabilities", Predictions.LOGITS: "logits"}.get(
        next(iter(kinds)) if len(kinds) == 1 else Predictions.PROBABILITIES, "output"
    )


def _merge_tensors(
    models: Sequence[InspectedModel], column: Sequence[TensorSignature], name: str, verb: str, remark: str = ""
) -> EnsembleTensor:
    """One input or output of all models.

    Raises:
        ModelInvalidError: They have different sizes or types there, or no batch axis.
    """
    rows = []
    for model, tensor in zip(models, column, strict=True):
        if not tensor.shape:
            raise ModelInvalidError(f"{model.file}: '{tensor.name}' has no batch axis; every row needs its own")
        rows.append(tensor.shape[1:])
    as_given = [row for model, row in zip(models, rows, strict=True) if verb == "takes" and not _can_reshape(model)]
    shape = _common_shape(rows, as_given)
    if shape is None:
        _require_equal(models, rows, verb, lambda row: f"'{name}' of shape {list(row)}")
        raise AssertionError("shapes that are alike have one in common")
    datatypes = [tensor.datatype or Datatype.FP32 for tensor in column]
    _require_equal(models, list(map(_datatype_family, datatypes)), verb, lambda sort: f"{sort} as '{name}'")
    longest = None
    if -1 in shape:
        longest = min(filter(None, (_max_length(model.sample, verb) for model in models)), default=None)
        remark = "; ".join(filter(None, (remark, "-1: any length up to maxLength, the same for all rows of a request")))
    examples = next((tensor.examples for tensor in column if tensor.examples), ())
    return EnsembleTensor(_sanitize_name(name), _most_common(datatypes), shape, longest, remark, examples=examples)


def _max_length(sample: Sample, verb: str) -> int | None:
    """What a manifest allows; of answers to sound nothing is known, and `up` finds it."""
    if sample.samples is None:
        return sample.max_length
    return sample.samples if verb == "takes" else None


def _datatype_family(datatype: Datatype) -> str:
    return "text" if datatype is Datatype.BYTES else "fractions" if datatype.fractions else "whole numbers"


def _can_reshape(model: InspectedModel) -> bool:
    """Whether the runtime adds and drops axes of length 1 for a model: only an ONNX file states its shapes."""
    return model.signature.format is ModelFormat.ONNX


def _common_shape(rows: Sequence[tuple[int, ...]], as_given: Sequence[tuple[int, ...]]) -> tuple[int, ...] | None:
    """The shape that all can take: what is fixed in one is fixed in all.

    Axes of length 1 may differ, but not among the rows that are taken as they are given.
    """
    plain = [tuple(size for size in row if size != 1) for row in rows]
    if len({len(row) for row in plain}) > 1 or len({tuple(size == 1 for size in row) for row in as_given}) > 1:
        return None
    fixed = [{size for size in sizes if size != -1} for sizes in zip(*plain, strict=True)]
    if any(len(sizes) > 1 for sizes in fixed):
        return None
    sizes = iter([next(iter(sizes), -1) for sizes in fixed])
    return tuple(1 if size == 1 else next(sizes) for size in _most_common(as_given or rows))


def _sanitize_name(name: str) -> str:
    """A model's name for a tensor as one that a manifest takes."""
    return re.sub(r"[^A-Za-z0-9_.:/-]+", "_", name)[:128] or "tensor"


def _infer_predictions(
    models: Sequence[InspectedModel], output: EnsembleTensor, kinds: Sequence[Predictions]
) -> tuple[Predictions, str]:
    """What the ensemble's predictions are, and why where that is a choice.

    Raises:
        ModelInvalidError: Some are probabilities of classes, and others neither that nor scores.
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
    """ONNX Runtime computes in the type that the graph takes and gives."""
    types = {tensor.datatype for tensor in (*model.signature.inputs, *(model.signature.outputs or ()))}
    half = model.signature.format is ModelFormat.ONNX and Datatype.FP16 in types
    return Precision.FP16 if half else Precision.FP32


_Value = TypeVar("_Value", bound=Hashable)


def _most_common(values: Iterable[_Value]) -> _Value:
    """The first of those that most have."""
    return Counter(values).most_common(1)[0][0]


def _require_equal(
    models: Sequence[InspectedModel], values: Sequence[_Value], verb: str, say: Callable[[_Value], str]
) -> None:
    """Refuse models that differ in something, naming the first that has it otherwise than most.

    Raises:
        ModelInvalidError: One does.
    """
    usual = _most_common(values)
    for model, value in zip(models, values, strict=True):
        if value != usual:
            other = models[list(values).index(usual)].file
            raise ModelInvalidError(f"no ensemble: {model.file} {verb} {say(value)}, {other} {say(usual)}")
