"""Members, their model files and their tensors, as manifest and configuration have them. Read from `config`."""

from __future__ import annotations

import hashlib
from itertools import cycle, islice
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, StringConstraints, WithJsonSchema, model_validator

from ensemble_runtime.config.base import (
    MAX_DIMENSIONS,
    Datatype,
    ModelFormat,
    Name,
    ObjectName,
    PartitionObjective,
    Precision,
    Predictions,
    Rule,
    Schema,
    Sha256,
    TensorName,
)

ModelTensorName = Annotated[str, StringConstraints(min_length=1, max_length=256)]
"""What a model calls one of its tensors: anything."""
ModelOutputRef = Annotated[
    ModelTensorName,
    BeforeValidator(lambda value: str(value) if type(value) is int else value),  # a place, as YAML reads it
    WithJsonSchema({"x-kubernetes-int-or-string": True}),
]
"""The same of an output, or its place."""
Classes = Annotated[
    tuple[Annotated[str, StringConstraints(min_length=1, max_length=256)], ...], Field(max_length=65536)
]

TEXT_BYTES, LABEL_BYTES = 4096, 256
"""Most bytes of a text that comes in, and of one that members put out, where the manifest does not say."""


class ModelSource(Schema):
    """Where a model file is and what it must be."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description=(
            "file://, http(s)://, or with the matching extra s3://, gs://, hf://; locally relative to the manifest as "
            "file://./name; in a cluster pvc://CLAIM/path for a file on a PersistentVolumeClaim."
        )
    )
    format: ModelFormat = Field(description="How the file is to be read; Tokenizer only of `prepare`.")
    sha256: Sha256 | None = Field(None, description="Digest of the file; checked before a byte is parsed.")
    allow_pickle: bool = Field(False, description="Permit formats whose loading can run code from the file.")
    secret_name: ObjectName | None = Field(
        None, description="In a cluster: the Secret whose keys are environment variables where the file is fetched."
    )


class TensorSpec(Schema):
    """One input or output, without the batch axis."""

    name: TensorName = Field(description="Name on the wire.")
    datatype: Datatype = Field(description="Element type, in the words of the Open Inference Protocol.")
    shape: tuple[Annotated[int, Field(ge=-1, le=2**31 - 1)], ...] = Field(
        max_length=MAX_DIMENSIONS, description="Dimensions without the batch axis; -1 is variable."
    )
    max_length: int = Field(1024, ge=1, le=2**24, description="Upper bound of each variable dimension.")
    max_bytes: int | None = Field(
        None,
        ge=1,
        le=2**24,
        description=f"Of BYTES: bytes of the longest text; by default {TEXT_BYTES}, and {LABEL_BYTES} of an output.",
    )
    examples: tuple[Annotated[str, StringConstraints(min_length=1, max_length=TEXT_BYTES)], ...] = Field(
        (),
        max_length=1024,
        description="Of an input of BYTES: texts that the models take, for the places of a made-up row in turn.",
    )
    rule: Rule | None = Field(
        None, description="Of an output: how it is combined, where not by `combination.rule`; labels are voted on."
    )
    classes: Classes = Field(
        (), description="Of an output: what the places of its last dimension stand for; told to clients that ask."
    )

    @model_validator(mode="after")
    def _positive(self) -> Self:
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
        """Whether it holds classes by name or number, which have no mean; whole numbers of a byte may be scores."""
        if self.datatype.fractions:
            return False
        whole = self.datatype.itemsize >= 4 or self.datatype is Datatype.BOOL or self.shape in ((), (1,))
        return whole or self.text

    @property
    def text(self) -> bool:
        """Whether its elements are text."""
        return self.datatype is Datatype.BYTES

    @property
    def scores(self) -> bool:
        """Whether it may hold a number for each of several classes."""
        return self.datatype.fractions and self.shape[-1:] not in ((), (1,))

    def texts(self, count: int) -> list[str]:
        """So many texts as stand in a row of it."""
        return list(islice(cycle(self.examples or ("some text",)), count))

    @property
    def fixed(self) -> bool:
        """Whether no dimension is variable."""
        return -1 not in self.shape

    @property
    def itemsize(self) -> int:
        """Bytes of one element in memory; each text has as many as the longest may have."""
        return (self.max_bytes or TEXT_BYTES) if self.text else self.datatype.itemsize

    @property
    def numpy(self) -> str:
        """The numpy type string of one element in memory."""
        return f"S{self.itemsize}" if self.text else self.datatype.numpy

    @property
    def row_bytes(self) -> int:
        """Most bytes that one row can take."""
        size = self.itemsize
        for dim in self.shape:
            size *= self.max_length if dim == -1 else dim
        return size


def with_short_labels(outputs: tuple[TensorSpec, ...]) -> tuple[TensorSpec, ...]:
    """Outputs whose texts are as long as classes are called, where nothing else is said."""
    return tuple(
        spec.model_copy(update={"max_bytes": LABEL_BYTES}) if spec.text and spec.max_bytes is None else spec
        for spec in outputs
    )


class Partition(Schema):
    """The split of a recurrent ONNX model over two devices, operator by operator."""

    objective: PartitionObjective = Field(
        description="Latency: the least time of a batch. Memory: the least on the scarce device within `latencyMs`."
    )
    latency_ms: float | None = Field(None, gt=0, le=3_600_000, description="Bound of a batch's time; Memory needs it.")

    @model_validator(mode="after")
    def _memory_has_bound(self) -> Self:
        if self.objective is PartitionObjective.MEMORY and self.latency_ms is None:
            raise ValueError("`latencyMs` is required by objective Memory")
        return self


class Member(Schema):
    """One model of the ensemble."""

    name: Name = Field(description="Unique within the ensemble.")
    model: ModelSource
    weight: float = Field(1.0, ge=0, allow_inf_nan=False, description="Share in weighted rules and votes.")
    precision: Precision = Field(
        Precision.FP32,
        description="Floating-point type to compute in; FP32 permits a GPU to use TF32, FP32Strict none.",
    )
    shadow: bool = Field(
        False,
        description="Predicts on every request and is compared with the answer; never combined, never waited for.",
    )
    partition: Partition | None = Field(None, description="Permit that one cell of it stands on two devices.")
    inputs: dict[TensorName, ModelTensorName] = Field(
        {},
        max_length=64,
        description="The model's names of the ensemble's inputs, by the latter's, where they are not the same.",
    )
    outputs: dict[TensorName, ModelOutputRef] = Field(
        {},
        max_length=64,
        description="The model's outputs that the ensemble's stand for: a name each, or a place, counted from 0.",
    )
    predictions: Predictions | None = Field(
        None, description="What this member puts out, where that is not what `combination.predictions` says."
    )
    classes: Classes = Field(
        (), description="Its classes in its own order, where that is another; a missing one counts as probability 0."
    )
    rows_interact: bool = Field(
        False, description="The answer to a row may depend on the rows beside it; without this it is computed alone."
    )

    prepare: ModelSource | None = Field(
        None,
        description=(
            "An ONNX graph that runs before the model on the same device, e.g. one that resizes and normalises images, "
            "or the tokenizer of a language model; the model takes what it puts out. Both files are pinned by their "
            "digests."
        ),
    )

    @property
    def sources(self) -> tuple[ModelSource, ...]:
        """All its files, the model first."""
        return (self.model,) if self.prepare is None else (self.model, self.prepare)

    @property
    def digest(self) -> str | None:
        """What its profiles are kept under; None if it is not pinned.

        The digest of its model, or one of all that its costs follow from besides: the graph before it, and whether its
        rows may be in one batch though they interact.
        """
        alone = self.partition is not None or not self.rows_interact
        if self.model.sha256 is None or (self.prepare is None and alone):
            return self.model.sha256
        parts = [*(source.sha256 for source in reversed(self.sources)), *([] if alone else ["rowsInteract"])]
        return hashlib.sha256(" ".join(map(str, parts)).encode()).hexdigest()

    @model_validator(mode="after")
    def _prepare_is_a_pinned_graph(self) -> Self:
        if self.prepare is None:
            return self
        if self.prepare.format not in (ModelFormat.ONNX, ModelFormat.TOKENIZER):
            raise ValueError(f"`prepare.format`: got {self.prepare.format}, expected ONNX or Tokenizer")
        if None in (self.model.sha256, self.prepare.sha256):
            raise ValueError("`prepare`: needs the digests of both files, `model.sha256` and `prepare.sha256`")
        if self.partition is not None:
            raise ValueError("`partition`: a member with `prepare` cannot be split; remove one of them")
        if len({source.secret_name for source in self.sources} - {None}) > 1:
            raise ValueError("`prepare.secretName`: expected that of `model`; one Secret can hold the keys of both")
        return self

    @model_validator(mode="after")
    def _partition_splits_onnx(self) -> Self:
        if self.partition is not None and self.model.format is not ModelFormat.ONNX:
            raise ValueError("`partition`: only ONNX models can be split")
        if self.partition is not None and self.precision is Precision.FP32_STRICT:
            raise ValueError("`partition`: recurrent layers on a GPU may use TF32; expected precision FP32")
        return self
