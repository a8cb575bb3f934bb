"""The `ModelProfile` resource: a model's latency and memory on a device type, measured or written by hand."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from ensemble_operator.api.contradiction import distinct
from ensemble_operator.api.ensemble import MAX_BATCH_SIZES, DeviceType, Metadata
from ensemble_operator.api.schema import keyed_list
from ensemble_runtime.config import MAX_MEMBERS, BatchSize, Partition, Precision, Schema, Sha256
from ensemble_runtime.config.base import optional
from ensemble_runtime.config.fusion import LAYER_DIGITS, MAX_LAYERS

_Seconds = Annotated[float, Field(ge=0, le=3600, allow_inf_nan=False)]
_Mebibytes = Annotated[float, Field(ge=0, le=2**24, allow_inf_nan=False)]


class ProfiledModel(Schema):
    """The model that was profiled."""

    sha256: Sha256 = Field(description="Digest of the model file, as in the member's `model.sha256`.")


class ProfilePoint(Schema):
    """The latency and memory at one batch size."""

    batch_size: BatchSize = Field(description="Rows in the batch.")
    seconds: float = Field(gt=0, le=3600, allow_inf_nan=False, description="Median time of one batch, in seconds.")
    upload_seconds: _Seconds = Field(
        0, description="Host-to-device copy time, which overlaps with compute and is not part of `seconds`."
    )
    download_seconds: _Seconds = Field(
        0, description="Device-to-host copy time, which overlaps with compute and is not part of `seconds`."
    )
    memory_mib: _Mebibytes = Field(description="Peak memory of a cell: the model plus the batch's working memory.")
    second_memory_mib: _Mebibytes = Field(
        0,
        description=(
            "For a device pair, e.g. A100:cpu-1: peak memory on the second device. `memoryMib` applies to the first."
        ),
    )
    context_mib: _Mebibytes = Field(
        0, description="Part of `memoryMib` that cells in one process share: the CUDA context."
    )
    further_seconds: _Seconds = Field(
        0, description="Additional time for each further member of a fused group. 0 means unknown."
    )
    unfusable: bool | None = optional("True if fusion failed at this batch size, so that it is not measured again.")


class Interference(Schema):
    """Interference of this model and another on one device."""

    sha256: Sha256 = Field(description="Digest of the other model.")
    factor: float = Field(
        ge=0.05,
        le=20,
        allow_inf_nan=False,
        description="Throughput of the two models running concurrently, divided by their sequential throughput.",
    )


class ProfiledLayer(Schema):
    """A layer of a network. Members that have the same layer compute it once, with all layers that it depends on."""

    digest: Annotated[str, StringConstraints(pattern=rf"^[0-9a-f]{{{LAYER_DIGITS}}}$")] = Field(
        description="Hash of the layer's operator, weights and inputs."
    )
    time: float = Field(ge=0, le=1, description="Fraction of the model's time in this layer and those it depends on.")
    weights: float = Field(ge=0, le=1, description="Fraction of the model's weights in those layers.")


class ProfiledTransform(Schema):
    """The facts about one item of an ensemble's transforms."""

    item: Annotated[str, StringConstraints(max_length=256)] = Field(
        "", description="The item that was measured, or the reason why none was."
    )
    rows_per_item: float | None = Field(
        None, gt=0, le=1e9, description="Mean number of rows of an item. If omitted, only the memory was measured."
    )
    item_bytes: int = Field(0, ge=0, le=2**40, description="Mean size of an item in a request.")
    shared_bytes: int | None = Field(
        None, ge=0, le=2**44, description="The part of the memory that all workers share, because they are forked."
    )
    files: dict[Annotated[str, StringConstraints(max_length=128)], Sha256] = Field(
        {}, max_length=128, description="Digests of the files that the manifest does not pin, by field path."
    )


class ModelProfileSpec(Schema):
    """The measured costs of one model on one type of device at one precision."""

    model: ProfiledModel
    device_type: DeviceType = Field(
        description=(
            "Device type, e.g. NVIDIA-A100-SXM4-40GB, or cpu-1-amx for one core with the instruction set amx, "
            "avx512bf16, avx512 or avx2. A profile of cpu-1 applies to every core that has none of its own."
        )
    )
    precision: Precision = Field(Precision.FP32, description="Floating-point precision of the measurement.")
    partition: Partition | None = Field(
        None,
        description="For a device pair: the `partition` that was measured. If omitted, the profile applies to any.",
    )
    row_bytes: int | None = Field(
        None,
        ge=1,
        description=(
            "Maximum bytes per row, over all inputs, that was measured. If omitted, the profile applies to any size."
        ),
    )
    architecture: Annotated[str, StringConstraints(pattern=r"^[0-9a-f]{16}$")] | None = Field(
        None, description="Hash shared by models that differ only in their weights, and can be fused."
    )
    engine: Annotated[str, StringConstraints(max_length=256)] | None = Field(
        None, description="Engines that computed the batches, separated by commas. For information only."
    )
    layers: Annotated[tuple[ProfiledLayer, ...], Field(max_length=MAX_LAYERS)] | None = optional(
        "A sample of a network's layers, from which the planner finds those that members share. An empty list "
        "means that it has none to share. If omitted, they were not measured."
    )
    transform: ProfiledTransform | None = optional(
        "Set in the profile of an ensemble's `transforms`. `model.sha256` is then a hash of their settings, and the "
        "points hold CPU seconds for a batch of items."
    )
    points: Annotated[tuple[ProfilePoint, ...], distinct("batch_size")] = Field(
        min_length=1,
        max_length=MAX_BATCH_SIZES,
        description="Measurements, one for each batch size.",
        json_schema_extra=keyed_list("batchSize"),
    )
    interference: Annotated[tuple[Interference, ...], distinct("sha256")] = Field(
        (),
        max_length=MAX_MEMBERS,
        description="Measured interference with other models. The factor is 1 for all others.",
        json_schema_extra=keyed_list("sha256"),
    )


class ModelProfile(Schema):
    """The latency and memory of a model on a device type."""

    api_version: Literal["ensembles.dev/v1alpha1"]
    kind: Literal["ModelProfile"]
    metadata: Metadata
    spec: ModelProfileSpec
