"""The requests and results of the commands that run members on devices."""

from __future__ import annotations

from pathlib import Path
from typing import Self

from pydantic import Field, model_validator
from typing_extensions import TypedDict

from ensemble_runtime.config import BatchSize, Device, Member, Name, Schema, TensorSpec
from ensemble_runtime.config.base import optional
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.config.verification import Verification
from ensemble_runtime.models.partition.simulated_costs import SimulatedCosts


class KnownSize(Schema):
    """An earlier measurement of a batch size."""

    batch_size: BatchSize
    seconds: float = Field(gt=0)
    memory_bytes: int = Field(ge=0)
    further_seconds: float = Field(0, ge=0)
    upload_seconds: float = Field(0, ge=0)
    download_seconds: float = Field(0, ge=0)
    context_bytes: int = Field(0, ge=0)


class ProfileRequest(Schema):
    """A request to measure every member on every device at every batch size."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    devices: tuple[Device, ...] = Field(min_length=1, description="One device of each type.")
    batch_sizes: tuple[BatchSize, ...] = Field(min_length=1)
    folds: bool = Field(False, description="Whether to profile the members as fused groups too.")
    quick: bool = Field(False, description="Whether to take one short sample of each size, and only of fast sizes.")
    layers: bool = Field(False, description="Whether to report the layers even in a quick profile, and even if none.")
    skip_layers: bool = Field(False, description="Whether a full profile leaves out the layers.")
    data: Path | None = Field(None, description="A file with the rows to profile on; see `batches.read_sample`.")
    verification: Verification | None = optional("The samples file, whose rows replace synthetic ones.")
    program: TransformProfileRequest | None = optional("The saved program, if the members run as its modules.")
    turns: int = Field(1, ge=1, description="The number of members that are expected to share a CPU set.")
    known: tuple[KnownSize, ...] = Field(
        (), description="Existing points of one member and device, for which only fusion and layers are profiled."
    )

    @model_validator(mode="after")
    def _check_known(self) -> Self:
        if self.known and len(self.members) * len(self.devices) > 1:
            raise ValueError("known: expected one member and one device")
        return self

    peers: tuple[Device, ...] = Field(
        (), description="CPU sets that also serve; they are kept busy while another one is profiled."
    )


class DeviceRequest(Schema):
    """Members with the manifest's inputs and outputs, and the device to run them on."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    device: Device
    verification: Verification | None = optional("The samples file, whose rows replace synthetic ones.")


class CheckRequest(DeviceRequest):
    """The members to check against the manifest."""

    batch_size: BatchSize = Field(1, description="The largest batch size that all of them accept.")


class CheckResult(TypedDict):
    """Whether a member was checked. One that is not on this machine, or is too large for the device, is not."""

    member: str
    checked: bool


class MemberLengths(TypedDict):
    """The longest input that a member accepts, and the lengths of its outputs for that input."""

    member: str
    maxLength: int | None
    outputs: dict[str, int]


class EngineCheckRequest(CheckRequest):
    """The members whose engines to check."""

    skip: tuple[str, ...] = Field((), description="The checks that an earlier process has started.")


class StartedCheck(TypedDict):
    """Announces a check, so that a crash can be attributed to it."""

    started: str


class BuiltinEnsembleRequest(Schema):
    """The folder for the built-in ensemble, and the frameworks of its members."""

    folder: Path
    frameworks: tuple[str, ...] = Field(min_length=1)


class BuiltinEnsemble(Schema):
    """The built-in ensemble, whose result is the mean of its members' outputs."""

    members: tuple[Member, ...]
    folds: tuple[tuple[Name, ...], ...]
    input: TensorSpec
    output: TensorSpec
    samples: Path = Field(description="An .npz file with rows and their results on a CPU, under the tensors' names.")


class PairsRequest(DeviceRequest):
    """The pairs to measure on one device, and their batch sizes."""

    members: tuple[Member, ...] = Field(min_length=2)
    batch_sizes: dict[Name, BatchSize]
    pairs: tuple[tuple[Name, Name], ...] = Field(min_length=1)


class Interference(TypedDict):
    """The factor that was measured for two members on one device."""

    member: str
    otherMember: str
    digest: str
    other: str
    deviceType: str
    factor: float


class PartitionRequest(Schema):
    """A request to partition a model over two devices, at several batch sizes."""

    member: Member
    batch_sizes: tuple[BatchSize, ...] = Field((1,), min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(
        (), description="The model's inputs in order; variable ones at their maximum size."
    )
    shapes: dict[str, tuple[int, ...]] = Field(
        {}, description="Shapes, including the batch axis, of inputs with dynamic dimensions."
    )
    devices: tuple[Device, Device] = Field(description="The memory-constrained device comes first.")
    simulated: SimulatedCosts | None = Field(None, description="Simulated costs that replace the first device.")
    chart: bool = Field(True, description="Whether to report the full schedule, or only what a profile needs.")
