"""The base model, name types and enums that manifests and the runtime configuration share."""

from __future__ import annotations

import re
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Annotated, Any, Self

from pydantic import VERSION, AfterValidator, BaseModel, ConfigDict, Field, StringConstraints
from pydantic.alias_generators import to_camel

from ensemble_runtime.config.pins import parse_release

MAX_DIMENSIONS = 8
MAX_MEMBERS = 256

Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", max_length=63)]
ObjectName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$", max_length=253)]
TensorName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.:/-]+$", max_length=128)]
Sha256 = Annotated[str, StringConstraints(pattern=r"^[0-9a-f]{64}$")]
BatchSize = Annotated[int, Field(ge=1, le=65536)]


_NOT_IN_LABELS = re.compile(r"[^A-Za-z0-9_.: -]")
DEFAULT_EXAMPLES = {
    "Float": ("0.5", "1.5", "2.5"),
    "Integer": ("1", "2", "3"),
    "Boolean": ("true", "false", "true"),
    "String": ("a short text", "another text", "a third text"),
    "Text": ("a short text", "another text", "a third text"),
    "Category": ("a", "b", "c"),
    "Date": ("2024-01-15", "2024-06-30", "2023-11-02"),
    "Timestamp": ("2024-01-15T09:30:00", "2024-06-30T18:00:00", "2023-11-02T00:15:30"),
}
"""Three values of each `ColumnType`, as a BYTES input spells them."""


@lru_cache(maxsize=4096)
def device_type(product: str) -> str:
    """Return the device type of a GPU product, spelled as GPU feature discovery writes it in node labels.

    Characters that labels cannot hold are dropped: ``Quadro RTX 6000/8000`` becomes ``Quadro-RTX-60008000``, and ``MIG
    1g.10gb+me`` ends in ``MIG-1g.10gbme``. The function is idempotent.
    """
    return "-".join(_NOT_IN_LABELS.sub("", product).split())


def format_path(path: tuple[str | int, ...]) -> str:
    """Format a field path, e.g. members[2].model.format."""
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path).removeprefix(".")


_CAN_DEFER_BUILD = parse_release(VERSION) >= (2, 14)
"""Whether pydantic builds a deferred model safely: from any thread, and also when it serializes an `Any` value."""


class Schema(BaseModel):
    """The base of all documents: immutable, camelCase when serialised, and rejecting unknown fields."""

    model_config = ConfigDict(
        alias_generator=to_camel,
        populate_by_name=True,
        extra="forbid",
        frozen=True,
        defer_build=_CAN_DEFER_BUILD,  # a command uses few of the models that it imports
    )


def optional(description: str, **constraints: Any) -> Any:
    """Return a field that defaults to None and is then omitted from every dump, so that it changes no hash."""
    return Field(None, description=description, exclude_if=lambda value: value is None, **constraints)


class Choice(StrEnum):
    """A case-insensitive enum: documents may write `onnx` for `ONNX`."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        text = value.lower() if isinstance(value, str) else None
        return next((choice for choice in cls if choice.value.lower() == text), None)


class ModelFormat(Choice):
    """The built-in model file formats."""

    TORCH_EXPORT = "TorchExport"
    TORCH_SCRIPT = "TorchScript"
    ONNX = "ONNX"
    XGBOOST = "XGBoost"
    LIGHTGBM = "LightGBM"
    CATBOOST = "CatBoost"
    SKLEARN = "SKLearn"
    TOKENIZER = "Tokenizer"
    """A ``tokenizer.json``; valid only in `prepare`."""
    PYTHON = "Python"
    AUTOGLUON = "AutoGluon"
    """One fold of a predictor, as `ensemblectl init` writes it."""


class Precision(Choice):
    """The number type that a member computes in."""

    FP32 = "FP32"
    FP32_STRICT = "FP32Strict"
    TF32 = "TF32"
    FP16 = "FP16"
    BF16 = "BF16"
    INT8 = "INT8"

    @property
    def full(self) -> bool:
        """Whether tensors have 32 bits. A GPU may multiply them in TF32, except with FP32Strict."""
        return self in (Precision.FP32, Precision.FP32_STRICT, Precision.TF32)


class DeviceKind(Choice):
    """The kind of hardware of a device."""

    GPU = "GPU"
    CPU = "CPU"
    SIMULATED = "Simulated"


class Datatype(Choice):
    """Tensor element types of the Open Inference Protocol v2."""

    BOOL = "BOOL"
    UINT8 = "UINT8"
    UINT16 = "UINT16"
    UINT32 = "UINT32"
    UINT64 = "UINT64"
    INT8 = "INT8"
    INT16 = "INT16"
    INT32 = "INT32"
    INT64 = "INT64"
    FP16 = "FP16"
    FP32 = "FP32"
    FP64 = "FP64"
    BF16 = "BF16"
    BYTES = "BYTES"

    @cached_property
    def itemsize(self) -> int:
        """The size of one element in memory, in bytes. It is 0 for text, which a tensor's `max_bytes` bounds."""
        if self in _CONVERTED_TYPES:
            return {Datatype.BF16: 4, Datatype.BYTES: 0}[self]
        return 1 if self is Datatype.BOOL else int("".join(filter(str.isdigit, self.value))) // 8

    @cached_property
    def numpy(self) -> str:
        """The little-endian numpy type string, e.g. ``<f4``. BF16, which numpy lacks, is held as FP32."""
        if self in _CONVERTED_TYPES:
            return {Datatype.BF16: "<f4", Datatype.BYTES: "S"}[self]
        kind = {"B": "b", "U": "u", "I": "i", "F": "f"}[self.value[0]]
        return "|b1" if self is Datatype.BOOL else f"<{kind}{self.itemsize}"

    @cached_property
    def fractions(self) -> bool:
        """Whether elements are floating-point numbers."""
        return self is Datatype.BF16 or self.value.startswith("FP")


_CONVERTED_TYPES = (Datatype.BF16, Datatype.BYTES)


class ColumnType(Choice):
    """The type of a table's column, which the elements of its input encode. A column of any type may be null.

    In a numeric input, null is NaN, and a Boolean is 0 or 1. In a BYTES input, null is the empty string, and every
    other value has one spelling: decimal digits, `true` or `false`, or ISO 8601.
    """

    FLOAT = "Float"
    INTEGER = "Integer"
    BOOLEAN = "Boolean"
    STRING = "String"
    CATEGORY = "Category"
    """A pandas `category`: of strings in a BYTES input, and of numbers in a numeric one."""
    DATE = "Date"
    TIMESTAMP = "Timestamp"
    TEXT = "Text"
    """A string that is passed on exactly. The empty string is a value, and null is spelled U+FFFF."""

    @property
    def needs_text(self) -> bool:
        """Whether only a BYTES input can hold the values."""
        return self in (ColumnType.STRING, ColumnType.DATE, ColumnType.TIMESTAMP, ColumnType.TEXT)


class Rule(Choice):
    """The built-in combination rules."""

    MEAN = "Mean"
    WEIGHTED_MEAN = "WeightedMean"
    SOFT_VOTE = "SoftVote"
    HARD_VOTE = "HardVote"
    MEDIAN = "Median"
    TRIMMED_MEAN = "TrimmedMean"
    GEOMETRIC_MEAN = "GeometricMean"
    MAXIMUM = "Maximum"
    MINIMUM = "Minimum"
    STACKING = "Stacking"
    CONCATENATE = "Concatenate"
    WEIGHTED_BOXES_FUSION = "WeightedBoxesFusion"
    NMS = "NMS"


def _parse_rule(name: str) -> str:
    try:
        return Rule(name)
    except ValueError:
        return name


RuleName = Annotated[
    str, StringConstraints(pattern=r"^[A-Za-z][A-Za-z0-9]*$", max_length=63), AfterValidator(_parse_rule)
]
"""The name of a built-in rule, which is parsed to its `Rule` member, or of a plug-in."""


class SameAnswer(Choice):
    """The rows for which a cascade must return the same class as the full ensemble."""

    ALWAYS = "Always"


class Certainty(Choice):
    """The confidence measure of a cascade: the top-class margin, the entropy, or the share of votes."""

    MARGIN = "Margin"
    ENTROPY = "Entropy"
    VOTES = "Votes"


class Predictions(Choice):
    """The form of the members' outputs: probabilities, logits (converted per member), or plain values."""

    PROBABILITIES = "Probabilities"
    LOGITS = "Logits"
    VALUES = "Values"


class OutputKind(Choice):
    """The meaning of an output, which determines how it is combined."""

    MULTI_CLASS = "MultiClass"
    BINARY = "Binary"
    MULTI_LABEL = "MultiLabel"
    REGRESSION = "Regression"
    MEAN_VARIANCE = "MeanVariance"
    VARIANCE = "Variance"
    QUANTILES = "Quantiles"
    SEGMENTATION = "Segmentation"
    DETECTION = "Detection"
    EMBEDDING = "Embedding"
    LABEL = "Label"
    UNCERTAINTY = "Uncertainty"


class TruncationSide(Choice):
    """The end of a long text from which tokens are removed."""

    LEFT = "Left"
    RIGHT = "Right"


class Spread(Choice):
    """The encoding of a Gaussian's variance."""

    VARIANCE = "Variance"
    STD_DEV = "StdDev"
    LOG_VARIANCE = "LogVariance"
    LOG_STD_DEV = "LogStdDev"


class Link(Choice):
    """A function that is applied after the combination, because the members were trained on its inverse."""

    EXP = "Exp"
    EXPM1 = "Expm1"
    EXP10 = "Exp10"


class DetectionLayout(Choice):
    """The tensors that a detector returns."""

    BOXES = "Boxes"
    YOLO_V5 = "YOLOv5"
    YOLO_V8 = "YOLOv8"
    DETR = "DETR"
    DEFORMABLE_DETR = "DeformableDETR"
    TORCHVISION = "Torchvision"


class BoxFormat(Choice):
    """The four coordinates of a box, named as in torchvision's `box_convert`."""

    XYXY = "XYXY"
    XYWH = "XYWH"
    CXCYWH = "CXCYWH"


class Hosting(Choice):
    """The grouping of cells into prediction processes.

    On a device that overlaps copies with compute, cells gain from sharing a process, so `PerCell` puts them in one.
    Only `Isolated` never does.
    """

    PER_CELL = "PerCell"
    PER_DEVICE = "PerDevice"
    ISOLATED = "Isolated"

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        """Read `Auto` as `PerCell`, so that the spelling changes no hash."""
        is_auto = isinstance(value, str) and value.lower() == "auto"
        return super()._missing_("PerCell" if is_auto else value)


class PartitionObjective(Choice):
    """The objective for partitioning one member across two devices."""

    LATENCY = "Latency"
    MEMORY = "Memory"
