"""The models that `init` inspects, its options and decisions, and the merging of their tensors and classes. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from typing import TypeVar

from ensemble_operator.cli.output import format_names
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import DescribedModel, Sample, Signature, TensorSignature
from ensemble_runtime.config.rules import DEFAULT_RULE
from ensemble_runtime.errors import ManifestError, ModelInvalidError

Names = tuple[str, ...]
_Value = TypeVar("_Value", bound=Hashable)


class InspectedModel(DescribedModel):
    """The description of a model file that can be a member: it has a signature and the result of a sample run."""

    signature: Signature
    sample: Sample
    name: str = ""
    """The member's name."""

    @property
    def inputs(self) -> list[TensorSignature]:
        """The inputs with the shapes used in the sample run."""
        pairs = zip(self.signature.inputs, self.sample.inputs, strict=True)
        return [tensor.model_copy(update={"shape": shape}) for tensor, shape in pairs]

    def with_sample(self, **changes: object) -> InspectedModel:
        """Return the model with other fields in its sample."""
        return self.model_copy(update={"sample": self.sample.model_copy(update=changes)})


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
    fields: Mapping[str, object] = field(default_factory=dict)
    """Further manifest fields, such as `kind` and `columns`."""


@dataclass(frozen=True)
class Hints:
    """The command-line options that take precedence over the evidence in the models.

    The key "" of a mapping stands for all outputs or all members.
    """

    rule: str = DEFAULT_RULE
    tasks: Mapping[str, str] = field(default_factory=dict)
    """`--task` by output name."""
    classes: Mapping[str, Names] = field(default_factory=dict)
    """`--classes` by member."""
    columns: Mapping[str, Names] = field(default_factory=dict)
    """`--columns` by member."""
    table: Mapping[str, bool] = field(default_factory=dict)
    """The columns of `--data` in order, and whether each is numeric."""
    allow_code: bool = False
    allow_pickle: bool = False


NO_HINTS = Hints()


@dataclass
class Decisions:
    """The decisions that `init` reports to the user."""

    notes: list[str] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    """The decisions that no evidence supports; each ends with the option that settles it."""

    def add(self, message: str, *, is_guess: bool = False) -> None:
        (self.guesses if is_guess else self.notes).append(message)


def select_by_member(option: str, values: Mapping[str, Names], models: Sequence[InspectedModel]) -> list[Names]:
    """Return each model's value of an option that names members by their name or file; empty if it has none.

    Raises:
        ManifestError: The option names an unknown member.
    """
    aliases = [(model.name, model.file, PurePath(model.file).name, PurePath(model.file).stem) for model in models]
    if unknown := [key for key in values if key and not any(key in names for names in aliases)]:
        raise ManifestError(f"{option}: got member '{unknown[0]}', expected one of {', '.join(x.name for x in models)}")
    return [next((values[name] for name in names if name and name in values), ()) for names in aliases]


def map_names(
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


def merge_tensors(
    models: Sequence[InspectedModel], column: Sequence[TensorSignature], name: str, *, is_input: bool
) -> EnsembleTensor:
    """Merge the corresponding input or output of all models.

    Raises:
        ModelInvalidError: The shapes or datatypes are incompatible, or there is no batch axis.
    """
    rows, verb = [], "takes" if is_input else "returns"
    for model, tensor in zip(models, column, strict=True):
        if not tensor.shape:
            raise ModelInvalidError(f"{model.file}: '{tensor.name}' has no batch axis; export the model with one")
        rows.append(tensor.shape[1:])
    exact = [row for model, row in zip(models, rows, strict=True) if is_input and not _can_reshape(model)]
    shape = _common_shape(rows, exact)
    if shape is None:
        are_tables = is_input and all(len(row) == 1 for row in rows)
        remedy = "; if they use different columns, pass --columns MEMBER=A,B,... for each" if are_tables else ""
        require_equal(models, rows, lambda row: f"{verb} '{name}' of shape {list(row)}", remedy)
        raise AssertionError("equal shapes have a common shape")
    datatypes = [tensor.datatype or Datatype.FP32 for tensor in column]
    require_equal(models, list(map(_datatype_family, datatypes)), lambda family: f"{verb} {family} as '{name}'")
    longest, comment = None, ""
    if -1 in shape:
        longest = min(filter(None, (_max_length(model.sample, is_input) for model in models)), default=None)
        comment = "-1: any length up to maxLength, the same for all rows of a request"
    examples = next((tensor.examples for tensor in column if tensor.examples), ())
    datatype = Datatype.FP64 if Datatype.FP64 in datatypes else most_common(datatypes)
    return EnsembleTensor(sanitize_name(name), datatype, shape, longest, comment, examples=examples)


def with_fields(tensor: EnsembleTensor, **fields: object) -> EnsembleTensor:
    """Return a tensor with further manifest fields; None leaves a field unset."""
    return replace(tensor, fields={**tensor.fields, **{k: v for k, v in fields.items() if v is not None}})


def _max_length(sample: Sample, is_input: bool) -> int | None:
    """Return the `maxLength` of a tensor. For audio models the output length is unknown until `up` measures it."""
    if sample.samples is None:
        return sample.max_length
    return sample.samples if is_input else None


def _datatype_family(datatype: Datatype) -> str:
    return "text" if datatype is Datatype.BYTES else "floats" if datatype.fractions else "integers"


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
    return tuple(1 if size == 1 else next(sizes) for size in most_common(exact or rows))


def sanitize_name(name: str) -> str:
    """Convert a model's tensor name into one that is valid in a manifest."""
    return re.sub(r"[^A-Za-z0-9_.:/-]+", "_", name)[:128] or "tensor"


def most_common(values: Iterable[_Value]) -> _Value:
    """Return the most common value; the first one wins a tie."""
    return Counter(values).most_common(1)[0][0]


def require_equal(
    models: Sequence[InspectedModel], values: Sequence[_Value], describe: Callable[[_Value], str], remedy: str = ""
) -> None:
    """Require a property to be equal in all models.

    Raises:
        ModelInvalidError: The message names the first model that differs from the majority.
    """
    majority = most_common(values)
    for model, value in zip(models, values, strict=True):
        if value != majority:
            other = models[list(values).index(majority)].file
            raise ModelInvalidError(
                f"incompatible models: {model.file} {describe(value)}, but {other} {describe(majority)}{remedy}"
            )


def align_classes(
    models: Sequence[InspectedModel],
    declared: Sequence[Names],
    counts: Sequence[int],
    hints: Hints,
    decisions: Decisions,
) -> tuple[Names, list[Names]]:
    """Return the ensemble's class list, and each model's own list if it differs.

    Args:
        declared: Each model's class names in output order; empty if the file has none.
        counts: Each model's number of classes; -1 if its output does not show it.
        hints: `--classes`, which names the classes of the ensemble or renames those of one member.

    Raises:
        EnsembleError: The class sets overlap only in part, or `--classes` does not fit a model.
    """
    given, shared = select_by_member("--classes", hints.classes, models), hints.classes.get("", ())
    per_model = _unify_case([shared, *(own or names for own, names in zip(given, declared, strict=True))])[1:]
    for i, (model, count) in enumerate(zip(models, counts, strict=True)):
        if shared and not given[i] and not (per_model[i] and set(per_model[i]) <= set(shared)):
            if per_model[i]:
                decisions.add(
                    f"{model.file}: classes {format_names(per_model[i])} become {format_names(shared)}; evidence: "
                    "--classes"
                )
            per_model[i] = shared
        if (shared or given[i]) and count not in (-1, len(per_model[i])):
            raise ManifestError(f"--classes: got {len(per_model[i])} names, expected {count} for {model.file}")
    if shared:
        return shared, [() if names == shared else names for names in per_model]
    classes, own = merge_class_orders(_reconcile_names(models, per_model, counts, decisions))
    for model, names in zip(models, own, strict=True):
        if lacking := [name for name in classes if names and name not in names]:
            decisions.add(
                f"{model.file} lacks the classes {format_names(lacking)}, and gives them probability 0; "
                f"override: --classes {model.name or 'MEMBER'}=A,B,..."
            )
    return classes, own


def _reconcile_names(
    models: Sequence[InspectedModel], per_model: Sequence[Names], counts: Sequence[int], decisions: Decisions
) -> Sequence[Names]:
    """Return the models' class names in one spelling, filling in those of models that have none."""
    if not any(per_model):
        return per_model
    majority = most_common(names for names in per_model if names)
    spelled = [majority if _are_same_classes(names, majority) else names for names in per_model]
    largest = max(spelled, key=len)
    owner = models[spelled.index(largest)].file
    for model, names in zip(models, spelled, strict=True):
        if set(names) <= set(largest):
            continue
        difference = f"{model.file} has the classes {format_names(names)}, but {owner} has {format_names(largest)}"
        if any(len(x) != len(largest) or set() < set(x) & set(largest) < set(x) for x in spelled if x):
            raise ModelInvalidError(
                f"incompatible models: {difference}; map them with --classes {model.name or 'MEMBER'}=A,B,... in that "
                "model's order, or list all classes of the ensemble with --classes A,B,..."
            )
        decisions.add(
            f"{difference}; classes are matched by position; override: --classes MEMBER=A,B,...", is_guess=True
        )
        return [()] * len(models)
    unnamed = {model.file: count for model, names, count in zip(models, spelled, counts, strict=True) if not names}
    if unnamed and set(unnamed.values()) <= {-1, len(majority)}:
        if majority != _index_names(len(majority)):
            decisions.add(
                f"{format_names(unnamed)}: no class names, so the order of the others applies: "
                f"{format_names(majority)}; "
                "override: --classes MEMBER=A,B,...",
                is_guess=True,
            )
        return [names or majority for names in spelled]
    return spelled


def _index_names(count: int) -> Names:
    return tuple(map(str, range(count)))


def merge_class_orders(per_model: Sequence[Names]) -> tuple[Names, list[Names]]:
    """Return the ensemble's class list, and each model's own list if it differs.

    The order is the most common one among the models with the most classes; remaining classes are appended.

    Args:
        per_model: Each model's class names in output order; empty if the file does not declare them.
    """
    empty: list[Names] = [()] * len(per_model)
    if not all(per_model):
        return (), empty
    per_model = _unify_case(per_model)
    most = max(map(len, per_model))
    first = most_common(names for names in per_model if len(names) == most)
    classes = tuple(dict.fromkeys([*first, *(name for names in per_model for name in names)]))
    differing = [names if names != classes else () for names in per_model]
    if not any(differing) and classes == _index_names(len(classes)):
        return (), empty  # names that equal the indices add nothing
    return classes, differing


def _are_same_classes(names: Names, majority: Names) -> bool:
    """Return whether two lists differ only in case or in synonyms after a comma, as in ImageNet labels."""
    first = [[name.partition(",")[0].strip().casefold() for name in each] for each in (names, majority)]
    return first[0] == first[1]


def _unify_case(per_model: Sequence[Names]) -> list[Names]:
    """Use the first spelling of each class name, so that NEGATIVE and negative are the same class."""
    if any(len({name.casefold() for name in names}) < len(names) for names in per_model):
        return list(per_model)  # a model has classes that differ only in case
    spelling: dict[str, str] = {}
    return [tuple(spelling.setdefault(name.casefold(), name) for name in names) for names in per_model]
