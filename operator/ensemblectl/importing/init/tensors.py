"""An ensemble's inputs and outputs, merged from the tensors of its models. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import TensorSignature, TrialRun
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.evidence import (
    InspectedModel,
    Names,
    most_common,
    require_equal,
)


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
class InferredInputs:
    """The ensemble's inputs, and for each member its `inputs`, `columns` and `categories`."""

    tensors: tuple[EnsembleTensor, ...]
    names: list[dict[str, str]]
    columns: list[Names]
    categories: Sequence[dict[str, Names]] = ()
    """Empty if no member lists any."""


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
    shape = _merge_shapes(models, column, name, is_input=is_input)
    datatypes = [tensor.datatype or Datatype.FP32 for tensor in column]
    families = [_datatype_family(datatype) for datatype in datatypes]
    verb = "takes" if is_input else "returns"
    require_equal(models, families, lambda family: f"{verb} {family} as '{name}'")
    datatype = Datatype.FP64 if Datatype.FP64 in datatypes else most_common(datatypes)
    examples = next((tensor.examples for tensor in column if tensor.examples), ())
    merged = EnsembleTensor(sanitize_name(name), datatype, shape, examples=examples)
    if -1 not in shape:
        return merged
    limits = [_max_length(model.sample, is_input) for model in models]
    return replace(
        merged,
        max_length=min(filter(None, limits), default=None),
        comment="-1: any length up to maxLength, the same for all rows of a request",
    )


def _merge_shapes(
    models: Sequence[InspectedModel], column: Sequence[TensorSignature], name: str, *, is_input: bool
) -> tuple[int, ...]:
    """Return the shape, without the batch axis, that fits the corresponding tensor of all models."""
    rows = []
    exact_rows = []
    for model, tensor in zip(models, column, strict=True):
        if not tensor.shape:
            raise ModelInvalidError(f"{model.file}: '{tensor.name}' has no batch axis; export the model with one")
        rows.append(tensor.shape[1:])
        if is_input and not _can_reshape(model):
            exact_rows.append(tensor.shape[1:])
    shape = _common_shape(rows, exact_rows)
    if shape is not None:
        return shape
    verb = "takes" if is_input else "returns"
    are_tables = is_input and all(len(row) == 1 for row in rows)
    remedy = "; if they use different columns, pass --columns MEMBER=A,B,... for each" if are_tables else ""
    require_equal(models, rows, lambda row: f"{verb} '{name}' of shape {list(row)}", remedy)
    raise AssertionError("equal shapes have a common shape")


def with_fields(tensor: EnsembleTensor, **fields: object) -> EnsembleTensor:
    """Return a tensor with further manifest fields; None leaves a field unset."""
    return replace(tensor, fields={**tensor.fields, **{k: v for k, v in fields.items() if v is not None}})


def _max_length(sample: TrialRun, is_input: bool) -> int | None:
    """Return the `maxLength` of a tensor. For audio models the output length is unknown until `up` measures it."""
    if sample.samples is None:
        return sample.max_length
    return max(sample.samples, sample.max_length or 0) if is_input else None


def _datatype_family(datatype: Datatype) -> str:
    return "text" if datatype is Datatype.BYTES else "floats" if datatype.fractions else "integers"


def _can_reshape(model: InspectedModel) -> bool:
    """Return whether the runtime adds and drops size-1 axes for a model, which needs declared shapes."""
    return format_info(model.signature.format).reshapes_inputs


def _common_shape(rows: Sequence[tuple[int, ...]], exact: Sequence[tuple[int, ...]]) -> tuple[int, ...] | None:
    """Return a shape that all models accept; a dimension that is fixed in one model is fixed in the result.

    Size-1 axes may differ, except among the shapes in `exact`, which the runtime cannot reshape.
    """
    squeezed = [squeeze(row) for row in rows]
    ranks = {len(row) for row in squeezed}
    positions_of_ones = {tuple(size == 1 for size in row) for row in exact}
    if len(ranks) > 1 or len(positions_of_ones) > 1:
        return None
    common_sizes = []
    for sizes in zip(*squeezed, strict=True):
        fixed_sizes = set(sizes) - {-1}
        if len(fixed_sizes) > 1:
            return None
        common_sizes.append(fixed_sizes.pop() if fixed_sizes else -1)
    template = most_common(exact or rows)
    return tuple(1 if size == 1 else common_sizes.pop(0) for size in template)


def squeeze(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a shape without its size-1 axes."""
    return tuple(size for size in shape if size != 1)


def sanitize_name(name: str) -> str:
    """Convert a model's tensor name into one that is valid in a manifest."""
    return re.sub(r"[^A-Za-z0-9_.:/-]+", "_", name)[:128] or "tensor"
