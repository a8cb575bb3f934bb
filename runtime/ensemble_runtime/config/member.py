"""Members, model sources and tensor specs, shared by the manifest and `RuntimeConfig`."""

from __future__ import annotations

import hashlib
from itertools import cycle, islice
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, StringConstraints, WithJsonSchema, model_validator

from ensemble_runtime.config.base import (
    MAX_DIMENSIONS,
    Datatype,
    Name,
    ObjectName,
    PartitionObjective,
    Precision,
    Predictions,
    RuleName,
    Schema,
    Sha256,
    TensorName,
)
from ensemble_runtime.config.formats import FormatName, format_info

ModelTensorName = Annotated[str, StringConstraints(min_length=1, max_length=256)]
"""A model's own name for a tensor; any characters are allowed."""
ModelOutputRef = Annotated[
    ModelTensorName,
    BeforeValidator(lambda value: str(value) if type(value) is int else value),  # YAML parses an index as an integer
    WithJsonSchema({"x-kubernetes-int-or-string": True}),
]
"""A model's own name for an output, or the output's index."""
Classes = Annotated[
    tuple[Annotated[str, StringConstraints(min_length=1, max_length=256)], ...], Field(max_length=65536)
]

TEXT_BYTES, LABEL_BYTES = 4096, 256
"""Default `maxBytes` of a text input and of a text output."""


class ModelSource(Schema):
    """The location, format and digest of a model file."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description=(
            "file://, http(s)://, or with the matching extra s3://, gs://, hf://; locally relative to the manifest as "
            "file://./name; in a cluster pvc://CLAIM/path for a file on a PersistentVolumeClaim."
        )
    )
    format: FormatName = Field(
        description="ONNX, TorchExport, TorchScript or a plug-in's name; in `prepare`, ONNX or Tokenizer."
    )
    sha256: Sha256 | None = Field(None, description="SHA-256 digest of the file, verified before it is parsed.")
    allow_pickle: bool = Field(False, description="Permit formats whose loading can run code from the file.")
    secret_name: ObjectName | None = Field(
        None, description="In a cluster, a Secret whose keys become environment variables for the download."
    )


class TensorSpec(Schema):
    """One input or output, without the batch axis."""

    name: TensorName = Field(description="Name on the wire.")
    datatype: Datatype = Field(description="Element type, as named by the Open Inference Protocol.")
    shape: tuple[Annotated[int, Field(ge=-1, le=2**31 - 1)], ...] = Field(
        max_length=MAX_DIMENSIONS, description="Dimensions without the batch axis; -1 is variable."
    )
    max_length: int = Field(1024, ge=1, le=2**24, description="Upper bound of each variable dimension.")
    max_bytes: int | None = Field(
        None,
        ge=1,
        le=2**24,
        description=f"For BYTES, the maximum string size; by default {TEXT_BYTES}, or {LABEL_BYTES} for an output.",
    )
    examples: tuple[Annotated[str, StringConstraints(min_length=1, max_length=TEXT_BYTES)], ...] = Field(
        (),
        max_length=1024,
        description="For a BYTES input, valid texts that fill the elements of synthetic rows in rotation.",
    )
    rule: RuleName | None = Field(
        None, description="For an output, a rule that overrides `combination.rule`; labels are voted on."
    )
    classes: Classes = Field(
        (), description="For an output, the class names along its last dimension, which clients can query."
    )

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        if 0 in self.shape:
            raise ValueError("a dimension of 0 holds nothing; expected a positive size, or -1 for variable")
        if self.max_bytes is not None and not self.text:
            raise ValueError(f"`maxBytes` is for text, and `datatype` is {self.datatype}; remove one of them")
        if self.examples and not self.text:
            raise ValueError(f"`examples` are for text, and `datatype` is {self.datatype}; remove one of them")
        if any(len(example.encode()) > self.itemsize for example in self.examples):
            raise ValueError(f"`examples`: one is longer than `maxBytes`, {self.itemsize}")
        return self

    @property
    def labels(self) -> bool:
        """Whether the tensor holds class labels, which cannot be averaged; 8- and 16-bit vectors may be scores."""
        if self.datatype.fractions:
            return False
        is_label_type = self.datatype.itemsize >= 4 or self.datatype is Datatype.BOOL or self.shape in ((), (1,))
        return is_label_type or self.text

    @property
    def text(self) -> bool:
        """Whether the elements are strings."""
        return self.datatype is Datatype.BYTES

    @property
    def scores(self) -> bool:
        """Whether the tensor may hold one score per class."""
        return self.datatype.fractions and self.shape[-1:] not in ((), (1,))

    def texts(self, count: int) -> list[str]:
        """Return `count` example texts."""
        return list(islice(cycle(self.examples or ("some text",)), count))

    @property
    def fixed(self) -> bool:
        """Whether no dimension is variable."""
        return -1 not in self.shape

    @property
    def itemsize(self) -> int:
        """Bytes per element in memory; strings are padded to the maximum length."""
        return (self.max_bytes or TEXT_BYTES) if self.text else self.datatype.itemsize

    @property
    def numpy(self) -> str:
        """The numpy type string of one element in memory."""
        return f"S{self.itemsize}" if self.text else self.datatype.numpy

    @property
    def row_bytes(self) -> int:
        """The maximum size of one row in bytes."""
        size = self.itemsize
        for dim in self.shape:
            size *= self.max_length if dim == -1 else dim
        return size


def with_short_labels(outputs: tuple[TensorSpec, ...]) -> tuple[TensorSpec, ...]:
    """Return the outputs with `LABEL_BYTES` as the default `maxBytes` of text outputs."""
    return tuple(
        spec.model_copy(update={"max_bytes": LABEL_BYTES}) if spec.text and spec.max_bytes is None else spec
        for spec in outputs
    )


class Partition(Schema):
    """Operator-level partitioning of a recurrent ONNX model over two devices."""

    objective: PartitionObjective = Field(
        description="Minimize batch Latency, or Memory on the scarce device subject to `latencyMs`."
    )
    latency_ms: float | None = Field(None, gt=0, le=3_600_000, description="Batch latency limit; required by Memory.")

    @model_validator(mode="after")
    def _check_latency_bound(self) -> Self:
        if self.objective is PartitionObjective.MEMORY and self.latency_ms is None:
            raise ValueError("`latencyMs` is required by objective Memory")
        return self


class Member(Schema):
    """One model of the ensemble."""

    name: Name = Field(description="Unique within the ensemble.")
    model: ModelSource
    weight: float = Field(1.0, ge=0, allow_inf_nan=False, description="Weight in weighted rules and votes.")
    precision: Precision = Field(
        Precision.FP32,
        description="Compute precision; FP32 allows TF32 on a GPU, and FP32Strict does not.",
    )
    shadow: bool = Field(
        False,
        description="Run on every request and compare with the response, without contributing to it or delaying it.",
    )
    partition: Partition | None = Field(None, description="Allow a cell of this member to span two devices.")
    inputs: dict[TensorName, ModelTensorName] = Field(
        {},
        max_length=64,
        description="Maps ensemble input names to the model's input names where they differ.",
    )
    outputs: dict[TensorName, ModelOutputRef] = Field(
        {},
        max_length=64,
        description="Maps ensemble output names to the model's output names or zero-based indices.",
    )
    predictions: Predictions | None = Field(
        None, description="This member's kind of output, if it differs from `combination.predictions`."
    )
    classes: Classes = Field(
        (), description="The member's class order, if it differs; a missing class gets probability 0."
    )
    rows_interact: bool = Field(
        False, description="Allow batching even if a row's output depends on other rows in the batch."
    )

    prepare: ModelSource | None = Field(
        None,
        description=(
            "A preprocessing step that runs before the model on the same device: an ONNX graph (e.g. to resize and "
            "normalize images) or a tokenizer. Both files must be pinned by `sha256`."
        ),
    )

    @property
    def sources(self) -> tuple[ModelSource, ...]:
        """The member's files, model first."""
        return (self.model,) if self.prepare is None else (self.model, self.prepare)

    @property
    def digest(self) -> str | None:
        """The key of the member's profiles; None if the model is not pinned.

        It is the model's digest, or a hash that also covers the other factors of its cost: the `prepare` file and
        `rowsInteract`.
        """
        independent_rows = self.partition is not None or not self.rows_interact
        if self.model.sha256 is None or (self.prepare is None and independent_rows):
            return self.model.sha256
        parts = [*(source.sha256 for source in reversed(self.sources)), *([] if independent_rows else ["rowsInteract"])]
        return hashlib.sha256(" ".join(map(str, parts)).encode()).hexdigest()

    @model_validator(mode="after")
    def _check_prepare(self) -> Self:
        if self.prepare is None:
            return self
        if not format_info(self.prepare.format).can_preprocess:
            raise ValueError(f"`prepare.format`: got {self.prepare.format}, expected ONNX or Tokenizer")
        if None in (self.model.sha256, self.prepare.sha256):
            raise ValueError("`prepare`: needs the digests of both files, `model.sha256` and `prepare.sha256`")
        if self.partition is not None:
            raise ValueError("`partition`: a member with `prepare` cannot be split; remove one of them")
        if len({source.secret_name for source in self.sources} - {None}) > 1:
            raise ValueError("`prepare.secretName`: expected that of `model`; one Secret can hold the keys of both")
        return self

    @model_validator(mode="after")
    def _check_partition(self) -> Self:
        if self.partition is not None and not format_info(self.model.format).supports_partitioning:
            raise ValueError("`partition`: only ONNX models can be split")
        if self.partition is not None and self.precision is Precision.FP32_STRICT:
            raise ValueError("`partition`: recurrent layers on a GPU may use TF32; expected precision FP32")
        return self
