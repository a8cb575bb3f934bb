"""What the documents of both wings are made of: their base, names and choices. All are read from `config`."""

from __future__ import annotations

import re
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, StringConstraints
from pydantic.alias_generators import to_camel

MAX_DIMENSIONS = 8
MAX_MEMBERS = 256

Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", max_length=63)]
ObjectName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$", max_length=253)]
TensorName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.:/-]+$", max_length=128)]
Sha256 = Annotated[str, StringConstraints(pattern=r"^[0-9a-f]{64}$")]
BatchSize = Annotated[int, Field(ge=1, le=65536)]


_DROPPED_SEPARATOR = re.compile(r"(?<=\dgb)(?=[a-z])|(?<=\b\d{4})(?=\d{4}\b)")
"""Where something is: in MIG-1g.10gbme, and in RTX-60008000."""
_NOT_IN_LABELS = re.compile(r"[^A-Za-z0-9_.: -]")


@lru_cache(maxsize=4096)
def device_type(product: str) -> str:
    """The name of a GPU model that profiles are keyed by: as GPU feature discovery writes it into a node's labels.

    What no label may hold is left out: ``Quadro RTX 6000/8000`` is ``Quadro-RTX-60008000``, and ``MIG 1g.10gb+me`` ends
    in ``MIG-1g.10gbme``. Names that are spelled so already stay as they are.
    """
    return "-".join(_NOT_IN_LABELS.sub("", product).split())


@lru_cache(maxsize=4096)
def legacy_device_types(type_: str) -> tuple[str, ...]:
    """What profiles of the first release may call a device type: it kept or replaced what is left out now."""
    names = (_DROPPED_SEPARATOR.sub(sign, type_) for sign in "+/-.")
    return tuple(name for name in names if name != type_)


def format_path(path: tuple[str | int, ...]) -> str:
    """A path into a document as a person writes it, e.g. members[2].model.format."""
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path).removeprefix(".")


class Schema(BaseModel):
    """Base of every document: immutable, camelCase on the wire, unknown fields refused."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="forbid", frozen=True)


class Choice(StrEnum):
    """A field's choices: documents may write them in any case, `onnx` for `ONNX`."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        text = value.lower() if isinstance(value, str) else None
        return next((choice for choice in cls if choice.value.lower() == text), None)


class ModelFormat(Choice):
    """How a model file is to be read."""

    TORCH_EXPORT = "TorchExport"
    TORCH_SCRIPT = "TorchScript"
    ONNX = "ONNX"
    TOKENIZER = "Tokenizer"
    """Of `prepare` alone: a ``tokenizer.json``."""


class Precision(Choice):
    """The floating-point type that a member computes in."""

    FP32 = "FP32"
    FP32_STRICT = "FP32Strict"
    FP16 = "FP16"
    BF16 = "BF16"

    @property
    def full(self) -> bool:
        """Whether tensors are in 32 bits; a GPU may then multiply in TF32, unless it must not."""
        return self in (Precision.FP32, Precision.FP32_STRICT)


class DeviceKind(Choice):
    """What a device is made of."""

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

    @property
    def itemsize(self) -> int:
        """Bytes of one element in memory; 0 of text, whose length a tensor's `max_bytes` bounds."""
        if self in _CONVERTED_TYPES:
            return {Datatype.BF16: 4, Datatype.BYTES: 0}[self]
        return 1 if self is Datatype.BOOL else int("".join(filter(str.isdigit, self.value))) // 8

    @property
    def numpy(self) -> str:
        """The little-endian numpy type string of one element, e.g. ``<f4``; FP32 holds BF16, which numpy has not."""
        if self in _CONVERTED_TYPES:
            return {Datatype.BF16: "<f4", Datatype.BYTES: "S"}[self]
        kind = {"B": "b", "U": "u", "I": "i", "F": "f"}[self.value[0]]
        return "|b1" if self is Datatype.BOOL else f"<{kind}{self.itemsize}"

    @property
    def fractions(self) -> bool:
        """Whether elements are numbers with a fraction."""
        return self is Datatype.BF16 or self.value.startswith("FP")


_CONVERTED_TYPES = (Datatype.BF16, Datatype.BYTES)


class Rule(Choice):
    """How the members' predictions become one."""

    MEAN = "Mean"
    WEIGHTED_MEAN = "WeightedMean"
    SOFT_VOTE = "SoftVote"
    HARD_VOTE = "HardVote"
    MEDIAN = "Median"
    TRIMMED_MEAN = "TrimmedMean"
    GEOMETRIC_MEAN = "GeometricMean"
    MAXIMUM = "Maximum"
    STACKING = "Stacking"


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
    """For which rows a cascade gives the class that the whole ensemble gives."""

    ALWAYS = "Always"


class Certainty(Choice):
    """By what a cascade tells how sure an answer is: the lead of its class, its entropy, or who voted for its class."""

    MARGIN = "Margin"
    ENTROPY = "Entropy"
    VOTES = "Votes"


class Predictions(Choice):
    """What the members' outputs are: class probabilities, logits (softmax is applied per member), or plain values."""

    PROBABILITIES = "Probabilities"
    LOGITS = "Logits"
    VALUES = "Values"


class Hosting(Choice):
    """How many cells one prediction process hosts.

    Where batches are copied while others compute, cells that share a device gain by sharing a process: `PerCell` leaves
    them to one, and only `Isolated` does not.
    """

    PER_CELL = "PerCell"
    PER_DEVICE = "PerDevice"
    ISOLATED = "Isolated"


class PartitionObjective(Choice):
    """What the split of one member over two devices is to be best at."""

    LATENCY = "Latency"
    MEMORY = "Memory"
