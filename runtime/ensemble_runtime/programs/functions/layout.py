"""The mapping between the values of the user's functions and the tensors of the pipeline. It is stored as JSON."""

from __future__ import annotations

from enum import StrEnum
from operator import not_
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field, model_validator

from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.migrations.saved_folders import drop_old_record_fields
from ensemble_runtime.models.modules.conventions import Convention

Scalar = None | bool | int | float | str
IndexRanges = tuple[tuple[float, float], ...]
"""The lowest and the highest valid value of each column of a tensor's last axis, or one pair for all."""
SPARSE_SUFFIXES = (".indices", ".values")
LAYOUT_FILE = "layout.json"
"""The name of the layout in an archive."""
CLASSES_KEY = "classes"
"""The entry of an archive's pickled objects that holds `Structure.classes`."""
MODELS_KEY = "models"
"""The entry that holds the models of `predict`, by their names."""


class _Stored(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_inf_nan="constants")


class Structure(_Stored):
    """The containers around the arrays of an argument or an output."""

    kind: Literal["leaf", "constant", "tuple", "namedtuple", "list", "mapping", "object", "serialized"]
    """An object has its tree in `value`. A serialized value has the three leaves of `serialization.tensors`."""
    children: tuple[Structure, ...] = ()
    keys: tuple[str | int, ...] = ()
    value: Scalar = None
    restores: Literal["torch", "builtin"] | None = Field(None, exclude_if=not_)
    """For a leaf of an output with `Call.keeps_types`: whether its array was a tensor, or a list or a scalar."""
    classes: tuple[type, ...] = Field((), exclude=True)
    """Those from which its objects may be created. An archive has them among its pickled objects."""

    @property
    def has_objects(self) -> bool:
        """Whether it holds anything but containers, arrays and constants."""
        return self.kind == "object" or any(child.has_objects for child in self.children)


class Form(StrEnum):
    """The Python type of a value that travels as tensors."""

    ARRAY = "array"
    TORCH = "torch"
    SPARSE = "sparse"
    LIST = "list"
    SERIES = "series"
    FRAME = "frame"
    PATH = "path"
    BYTES = "bytes"


class Matrix(_Stored):
    """Features whose number may change with a retraining; see `functions.tensors.values`."""

    width: int
    capacity: int
    """The width of its tensors."""
    is_sparse: bool = False
    names: tuple[str | int, ...] = ()
    """The columns of a DataFrame."""


class Leaf(_Stored):
    """An array, a table or a file."""

    form: Form
    tensor: str = ""
    """Unless it is a table, whose columns name their tensors."""
    dtype: str = ""
    columns: tuple[Column, ...] = ()
    suffix: str = ""
    """For a path: the commonest suffix in the sample."""
    matrix: Matrix | None = Field(None, exclude_if=not_)

    @property
    def tensors(self) -> tuple[str, ...]:
        """The names of all its tensors."""
        if self.matrix is not None and self.matrix.is_sparse:
            return tuple(self.tensor + suffix for suffix in SPARSE_SUFFIXES)
        return tuple(dict.fromkeys(column.tensor for column in self.columns)) or (self.tensor,)


class Value(_Stored):
    """The arguments of a model, or its output."""

    structure: Structure
    leaves: tuple[Leaf, ...]

    @property
    def tensors(self) -> tuple[str, ...]:
        """The names of the tensors of all leaves."""
        return tuple(name for leaf in self.leaves for name in leaf.tensors)

    @property
    def is_serialized(self) -> bool:
        """Whether each record may have a structure of its own."""
        return self.structure.kind == "serialized"

    def allow_classes(self, classes: tuple[type, ...]) -> Value:
        """Return the layout with the classes of its archive."""
        if not self.is_serialized:
            return self
        return self.model_copy(update={"structure": Structure(kind="serialized", classes=classes)})


class Record(_Stored):
    """The values that clients send for one item."""

    names: tuple[str | int, ...]
    """The keys of the record, in the sample's order."""
    columns: tuple[Column, ...]
    leaves: tuple[Leaf, ...]
    """The files and tensors. Each is named like its input."""
    omitted: tuple[str | int, ...] = Field((), exclude_if=not_)
    """The keys that `data` omits in place of a null. In a tensor, null therefore stands for their absence."""
    untyped: tuple[str | int, ...] = Field((), exclude_if=not_)
    """The keys that are always null in `data`, and therefore have no type to restore."""
    other_keys: tuple[str, ...] = Field((), exclude_if=not_)
    """The keys that the functions look up, and that `data` lacks."""
    has_sample_nulls: bool = Field(False, exclude_if=not_)
    """Whether a record's null is None unless `data` had another one under its key. Otherwise only the samples show."""

    _migrate = model_validator(mode="before")(drop_old_record_fields)

    @property
    def file_columns(self) -> list[Column]:
        """The columns with files that are optional or nested, and so travel as JSON."""
        return [column for column in self.columns if column.has_files]

    @property
    def path_keys(self) -> list[str | int]:
        """The keys under which the functions get temporary files."""
        leaf_keys = [leaf.tensor for leaf in self.leaves if leaf.form is Form.PATH]
        return [*leaf_keys, *(column.name for column in self.file_columns)]


class Call(_Stored):
    """The way to call a model with the result of its preprocessing function."""

    library: Literal["torch", "torch-autograd", "keras", "xgboost-booster", "python"]
    """With "torch-autograd", a module computes gradients in its forward pass, such as forces or a saliency map."""
    method: str | None = None
    """None if the model itself is called."""
    takes_keywords: bool = False
    """Whether a mapping holds keyword arguments. Otherwise it is the only argument."""
    float_dtype: str | None = None
    """For a network: the dtype to which its floating-point arguments are converted."""
    keeps_types: bool = Field(False, exclude_if=not_)
    """Whether the combine function gets the output in the model's own types, and not as NumPy."""

    @property
    def is_torch(self) -> bool:
        """Whether the model is a torch module."""
        return self.library in ("torch", "torch-autograd")

    @property
    def needs_autograd(self) -> bool:
        """Whether the model fails without gradients."""
        return self.library == "torch-autograd"


class TokenPadding(_Stored):
    """The way to lengthen some tokens without changing an output; see `functions.tensors.padding`."""

    fills: dict[str, int]
    """The value that is appended to each tensor whose first axis after the batch axis counts tokens."""
    mask: str
    """The tensor whose fill marks a token as padding."""
    token_axes: dict[str, tuple[int, ...]] = {}
    """By ``OUTPUT@MEMBER``, the axes that count tokens."""


class FunctionLayout(_Stored):
    """A preprocessing function."""

    name: str
    arguments: Value
    selection: tuple[str | int, ...] | None = None
    """For members without a function: the keys of the record that they receive."""
    padding: TokenPadding | None = Field(None, exclude_if=not_)


class MemberLayout(_Stored):
    """A member, as the combine function and a Python member's `predict` need it."""

    name: str
    """The user's name, which need not be valid in a manifest."""
    member: str
    call: Call
    arguments: Value
    output: Value
    runs_alone: bool = False
    """Whether the model gets one row of the pipeline at a time, because its rows interact or have no batch axis."""
    packs_rows: bool = False
    """See `EnsembleLayout.packs_rows`."""
    wraps_output: bool = False
    """Whether the whole output of one call is one row of the pipeline."""
    index_ranges: dict[str, IndexRanges] = Field({}, exclude_if=not_)
    """For each tensor that an export reads as indices."""
    known_categories: dict[int, tuple[Scalar, ...]] = Field({}, exclude_if=not_)
    """By the position of a DataFrame's column: the only categories that the member reads as its model does."""

    @property
    def is_serialized(self) -> bool:
        """Whether its arguments or its output are serialized, which only a Python member can handle."""
        return self.arguments.is_serialized or self.output.is_serialized

    def allow_classes(self, classes: tuple[type, ...]) -> MemberLayout:
        """Return the layout with the classes of the member's archive, which its arguments may have."""
        return self.model_copy(update={"arguments": self.arguments.allow_classes(classes)})


class PlannedCall(_Stored):
    """The calls of a model within `predict` that a member computes, if their arguments fit its tensors."""

    model: str
    """The model's name in `members`."""
    method: str
    options: dict[str, Scalar | tuple[int, ...]] = {}
    """The keyword arguments that the member has built in."""
    parameters: tuple[str, ...] = ()
    """The names of the method's positional parameters, if they are known."""
    function: int = 0
    """The index of its arguments in `EnsembleLayout.functions`. Members that share it run side by side."""
    is_fast: bool = False
    """Whether the own method is fast enough on a CPU to repeat some calls of a cell."""


class GpuLayout(_Stored):
    """The state in which a function has used its GPUs."""

    tf32_flags: tuple[bool, bool]
    """Whether TF32 was allowed in matrix products, and in cuDNN."""
    uses_other_gpus: bool = False
    """Whether it has used another GPU than the first, which is the only one that a worker has."""


class ModelIdentity(_Stored):
    """The class and the digest by which a server recognizes a model of a project."""

    module: str
    class_name: str
    fingerprint: str
    is_weight_set: bool = Field(False, exclude_if=not_)
    """Whether the code loads these weights, among others, into a network that it keeps."""
    casts: tuple[tuple[str, str], ...] = Field((), exclude_if=not_)
    """For a module: each dtype to which the code may convert it only on a GPU, with the digest after that."""


class ExampleCall(_Stored):
    """The arguments of a module without their values; see `models.modules.trees`."""

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    skeleton: bytes
    shapes: tuple[tuple[int, ...], ...]
    channels_last: tuple[int, ...] = ()
    """The positions of the tensors with that memory format."""


class ModuleLayout(_Stored):
    """A torch module of the program, which runs as it is on a GPU."""

    member: str
    """Its name in the manifest, or in the metrics if the workers run on GPUs themselves."""
    method: str
    group: int
    """Modules that have always had equal arguments share it, and run side by side."""
    convention: Convention
    example: ExampleCall
    """Its largest call."""
    is_exported: bool = False
    """Whether the member's file is an engine for CPUs. Otherwise it only gives the allocation matrix a column."""
    identity: ModelIdentity | None = None
    """Set if it belongs to a project."""


class PredictLayout(_Stored):
    """A function that calls the members itself."""

    calls: tuple[PlannedCall, ...]
    """One for each of `EnsembleLayout.members`."""
    is_batched: bool = False
    """Whether it takes several records: as a DataFrame with `takes_frames`, and otherwise as a list."""
    runs_alone: bool = False
    """Whether each such batch has only one record."""
    digests: dict[str, str] = {}
    """The SHA-256 digest of each member's file."""
    widens_halves: bool = False
    """See `Placement`. It applies only on a CPU."""
    gpu: GpuLayout | None = Field(None, exclude_if=not_)
    """Set if its workers are meant to run on GPUs."""
    identities: dict[str, ModelIdentity] | None = Field(None, exclude_if=lambda identities: identities is None)
    """Set if the function is that of a project, which loads its models itself. By the name of each model."""
    modules: dict[str, ModuleLayout] = Field({}, exclude_if=not_)
    """By the name of each model."""


class OriginalLayout(_Stored):
    """A model as the user has passed it."""

    name: str
    digests: dict[str, str]
    """The SHA-256 digest of each member's file that was written from it, by the name in the manifest."""
    widens_halves: bool = False
    """See `Placement`."""


class EnsembleLayout(_Stored):
    """All that the transform needs besides the functions themselves."""

    record: Record
    functions: tuple[FunctionLayout, ...]
    members: tuple[MemberLayout, ...]
    takes_frames: bool
    """Whether the functions take a DataFrame, and not one record."""
    packs_rows: bool = False
    """Whether all rows of an item are one row of the pipeline, so that a model sees them together, and no others."""
    keeps_state: bool = Field(False, exclude_if=not_)
    """Whether the code keeps a value of its record in a shared object while the members run."""
    predict: PredictLayout | None = Field(None, exclude_if=not_)

    @property
    def output_classes(self) -> tuple[type, ...]:
        """The classes that the members' outputs may have."""
        return tuple(cls for member in self.members for cls in member.output.structure.classes)
