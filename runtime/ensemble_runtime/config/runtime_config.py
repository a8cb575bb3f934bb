"""`RuntimeConfig`: everything that a runtime needs to start, serialised as JSON in camelCase."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Annotated, Self

from pydantic import AfterValidator, Field, StringConstraints, model_validator

from ensemble_runtime.config.base import (
    MAX_MEMBERS,
    BatchSize,
    DeviceKind,
    Name,
    Predictions,
    Schema,
    format_path,
    optional,
)
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.explanation import Explanation, check_explanation
from ensemble_runtime.config.features import check_exclusions
from ensemble_runtime.config.member import Member, TensorSpec, with_short_labels
from ensemble_runtime.config.outputs import check_ensemble, combined_spec
from ensemble_runtime.config.record_columns import check_record_settings
from ensemble_runtime.config.serving import Serving
from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.config.transforms.spec import (
    MAX_TRANSFORMS,
    TransformSpec,
    can_run_in_process,
    check_transforms,
    count_transform_workers,
    derive_request_signature,
    has_gpu_function,
    list_module_members,
)
from ensemble_runtime.config.verification import Verification

PRIVATE_VARIABLE = "ENSEMBLES_PRIVATE_SERVER"
"""Set if the only client is the command that has started the runtime, which then gets the cause of each error."""
SEPARATE_CALLS_VARIABLE = "ENSEMBLES_SEPARATE_CALLS"
"""Set if requests must not share a call of a vectorized function, because checking such a call repeats its rows."""

IN_FLIGHT = 3
"""The batches in flight on a device that overlaps copies with compute: upload, compute and download."""

LONG_BATCH_SECONDS = 0.5
"""Profiling stops at a batch that takes this long: larger ones add latency and hardly any throughput."""


def core_count(device_type: str) -> int:
    """Return the number of cores of a CPU device type, e.g. 4 for ``cpu-4``."""
    return int(device_type.removeprefix("cpu-"))


class Device(Schema):
    """A device on which cells run.

    A GPU without `uuid` and a CPU device without `cores` are anonymous slots. The runtime binds them to real devices at
    start-up, because a pod does not know in advance which ones it gets.
    """

    name: Name
    kind: DeviceKind
    type: str = Field(description="Key of profiles, e.g. 'NVIDIA-A100-SXM4-40GB' or 'cpu-1'.")
    memory_bytes: int = Field(gt=0)
    cores: tuple[int, ...] = Field((), description="CPU: the cores that its processes are pinned to.")
    uuid: str | None = Field(None, description="GPU: the UUID that NVML reports, GPU-... or MIG-...")
    pci_bus_id: str | None = Field(None, description="GPU: the PCI bus ID. It is reported, not requested.")
    exclusive: bool = Field(
        False,
        description=(
            "GPU: it is in exclusive-process mode, so one process hosts all its cells. It is reported, not requested."
        ),
    )
    seconds: dict[str, dict[int, float]] = Field(
        {}, description="Simulated: member -> batch size -> seconds of one batch; interpolated in between."
    )

    upload_seconds: dict[str, dict[int, float]] = Field(
        {}, description="Simulated: host-to-device copy times, which overlap with compute. Default: 0."
    )
    download_seconds: dict[str, dict[int, float]] = Field(
        {}, description="Simulated: device-to-host copy times. Default: 0."
    )

    @property
    def overlaps(self) -> bool:
        """Whether the device overlaps copies with compute."""
        return self.kind is DeviceKind.GPU or bool(self.upload_seconds or self.download_seconds)

    @model_validator(mode="after")
    def _check_cores(self) -> Self:
        if self.kind is DeviceKind.CPU and not self.cores and not re.fullmatch(r"cpu-[1-9][0-9]*", self.type):
            raise ValueError(f"type: got '{self.type}'; a CPU device needs its `cores`, or a type such as cpu-4")
        return self


class Cell(Schema):
    """A member on a device, with its batch size.

    If `device` names a remote, the cell stands for the member on that shard, and the batch size is the maximum number
    of rows sent at once.
    """

    device: Name
    member: Name
    batch_size: BatchSize
    second_device: Name | None = Field(
        None, description="The CPU device that runs part of the operators of a member with `partition`."
    )
    scarce_bytes: int | None = Field(
        None, ge=0, description="Memory that the plan reserves on the cell's first device."
    )
    limit_bytes: int | None = Field(
        None, gt=0, description="On a shared GPU: the memory that the member may allocate, without the CUDA context."
    )


class Remote(Schema):
    """A shard of this ensemble on another node, which runs some members on its own devices."""

    name: Name = Field(description="The name that cells use in place of a device.")
    url: Annotated[str, StringConstraints(pattern=r"^http://[^/?#@\s]+$")] = Field(
        description="Base URL, e.g. http://digits-4f1c-0-1.digits-shards:8000"
    )
    token_file: str = Field(min_length=1, description="File with the token that the ensemble's shards share.")
    connections: int = Field(2, ge=2, le=16, description="Number of connections, each with one batch in flight.")


class Shard(Schema):
    """The settings of a runtime that is a shard, and serves only the head of its ensemble."""

    token_file: str = Field(min_length=1, description="File with the token that the ensemble's shards share.")
    predictions: Predictions | None = Field(
        None, description="The head's `combination.predictions`, for outputs with a `kind` and members with `classes`."
    )
    passes_non_finite: bool = Field(
        False, description="NaN and infinity are values for the head's function, not failures."
    )


class Listen(Schema):
    """The address that the gateway serves on."""

    host: str = "127.0.0.1"
    port: int = Field(8000, ge=0, le=65_535, description="0: any free port.")


class RuntimeConfig(Schema):
    """The complete configuration of one runtime."""

    name: Name
    version: str = "1"
    members: tuple[Member, ...] = Field(min_length=1, max_length=MAX_MEMBERS)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: Annotated[tuple[TensorSpec, ...], AfterValidator(with_short_labels)] = Field(min_length=1)
    transforms: tuple[TransformSpec, ...] | None = optional(
        "The steps from a request's items to rows. Only the head has them.", min_length=1, max_length=MAX_TRANSFORMS
    )
    combination: Combination = Combination()
    devices: tuple[Device, ...] = Field(min_length=1)
    cells: tuple[Cell, ...] = Field(min_length=1)
    remotes: tuple[Remote, ...] = Field((), description="For the head of a multi-node ensemble: its other shards.")
    shard: Shard | None = Field(
        None, description="Set on shards other than the head. `members` lists only those with cells here."
    )
    serving: Serving = Serving()
    listen: Listen = Listen()
    folds: tuple[tuple[Name, ...], ...] = Field(
        (), description="Fused groups: members of one architecture that run as one model, with matching cells."
    )
    shared_layers: tuple[Name, ...] | None = optional(
        "The members of those fused groups that run as one merged graph, in which equal layers exist once."
    )
    predicted_rows_per_second: float | None = Field(
        None, description="The plan's predicted throughput, reported next to the observed one."
    )
    under_load_requests: int | None = Field(
        None, ge=1, description="Requests in one gateway's pipeline above which a cascade's `underLoad` applies."
    )
    verification: Verification | None = optional("The samples that every cell must reproduce before it serves.")
    explanation: Explanation | None = optional("Enables explanations. Only the head has it.")
    in_place: bool | None = optional(
        "The transform workers of saved functions compute the members themselves, and no cell has a process."
    )

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        members = {m.name for m in self.members}
        devices = {d.name for d in self.devices} | {r.name for r in self.remotes}
        if len(members) != len(self.members):
            raise ValueError("members: names must be unique")
        if len(devices) != len(self.devices) + len(self.remotes):
            raise ValueError("devices, remotes: names must be unique")
        if self.remotes and self.shard:
            raise ValueError("shard: only the head has remotes")
        if len({(c.device, c.member) for c in self.cells}) != len(self.cells):
            raise ValueError("cells: a device runs a member once; expected distinct (device, member) pairs")
        for i, cell in enumerate(self.cells):
            if cell.member not in members:
                raise ValueError(f"cells[{i}].member: no member is named '{cell.member}'")
            if cell.device not in devices:
                raise ValueError(f"cells[{i}].device: no device is named '{cell.device}', nor a remote")
            self._check_second_device(f"cells[{i}].secondDevice", cell)
        if not (combined := len(self.combined_members)):
            raise ValueError("members: every member is a shadow; expected at least one that is combined")
        for path, message in (
            *check_exclusions(self),
            *check_ensemble(self, is_shard=self.shard is not None),
            *self.serving.contradictions(combined),
        ):
            raise ValueError(f"{format_path(path)}: {message}")
        if unserved := members - {c.member for c in self.cells}:
            raise ValueError(f"cells: no cell serves {', '.join(sorted(unserved))}")
        for message in check_fused_groups(self):
            raise ValueError(message)
        return self

    @model_validator(mode="after")
    def _check_transforms(self) -> Self:
        if self.transforms and self.shard:
            raise ValueError("transforms: only the head has transforms; a shard receives rows")
        kinds = {device.kind for device in self.devices}
        suits_workers = kinds == {DeviceKind.CPU} or (kinds == {DeviceKind.GPU} and has_gpu_function(self))
        if self.in_place and not (suits_workers and not self.remotes and not self.folds and can_run_in_process(self)):
            raise ValueError("inPlace: expected saved functions with at most a plain rule, on local devices; remove it")
        for path, message in check_transforms(self):
            raise ValueError(f"{format_path(path)}: {message}")
        return self

    @model_validator(mode="after")
    def _check_request_settings(self) -> Self:
        if self.shard is None:
            for path, message in (*check_record_settings(self), *check_explanation(self, self.explanation)):
                raise ValueError(f"{format_path(path)}: {message}")
        return self

    def _check_second_device(self, where: str, cell: Cell) -> None:
        if cell.second_device is None:
            return
        cores = {device.name for device in self.devices if device.kind is DeviceKind.CPU}
        if cell.second_device not in cores - {cell.device}:
            raise ValueError(f"{where}: expected another device of CPU cores, got '{cell.second_device}'")
        if all(member.partition is None for member in self.members if member.name == cell.member):
            raise ValueError(f"{where}: member '{cell.member}' has no `partition`")

    @property
    def has_gpu_workers(self) -> bool:
        """Whether the transform workers run on the GPUs. They are dealt out to `devices` in turn."""
        return self.is_in_process and self.devices[0].kind is DeviceKind.GPU

    @property
    def is_in_process(self) -> bool:
        """Whether the workers compute the members themselves. The field has the name that it was released with."""
        return bool(self.in_place)

    def list_module_cells(self) -> list[int]:
        """Return the indices of the cells that run a module of the saved program, and not their member's file."""
        members = list_module_members(self)
        gpus = {device.name for device in self.devices if device.kind is DeviceKind.GPU}
        on_gpus = [index for index, cell in enumerate(self.cells) if cell.device in gpus]
        return [index for index in on_gpus if self.cells[index].member in members]

    @property
    def model_name(self) -> str:
        """The name that clients see. Telemetry uses `name`, which differs between an ensemble and its canary."""
        return self.serving.model_name or self.name

    @property
    def accepted_names(self) -> tuple[str, ...]:
        """The names that a request may use. The operator polls an ensemble by its own."""
        return self.model_name, self.name

    @property
    def combined_members(self) -> list[int]:
        """The indices of the members that are not shadows."""
        return [i for i, member in enumerate(self.members) if not member.shadow]

    @property
    def predictions(self) -> Predictions:
        """The form to which members convert their outputs. A shard follows its head."""
        return (self.shard and self.shard.predictions) or self.combination.predictions

    @property
    def has_fixed_shapes(self) -> bool:
        """Whether no input or output has a variable dimension."""
        return all(spec.fixed for spec in (*self.inputs, *self.outputs))

    @property
    def combined_outputs(self) -> tuple[TensorSpec, ...]:
        """The outputs of the response. They equal the members' `outputs`, unless the rule declares other shapes."""
        if self.shard is not None:
            return self.outputs
        members = len(self.combined_members)
        return tuple(combined_spec(spec, self.combination, members) for spec in self.outputs)

    @property
    def request_signature(self) -> ItemSignature:
        """What clients send and receive for one item. It is derived at each access."""
        return derive_request_signature(self)

    @property
    def transform_worker_count(self) -> int:
        """The number of processes that run the transforms."""
        return count_transform_workers(self.transforms, self.serving)

    def second_device(self, cell: int) -> Device | None:
        """Return the second, CPU device of a partitioned cell."""
        name = self.cells[cell].second_device
        return next((device for device in self.devices if device.name == name), None)

    def member_of(self, cell: int) -> int:
        """Return the index of the member that a cell runs."""
        return next(i for i, member in enumerate(self.members) if member.name == self.cells[cell].member)

    def cells_of(self, member: str) -> tuple[int, ...]:
        """Return the indices of the cells that run a member."""
        return tuple(i for i, cell in enumerate(self.cells) if cell.member == member)


def check_fused_groups(config: RuntimeConfig) -> Iterator[str]:
    """Yield a message for each invalid fused group."""
    members = {member.name: member for member in config.members}
    stages = config.combination.cascade.stages if config.combination.cascade else ()
    seen: set[str] = set()
    for i, group in enumerate(config.folds):
        if unknown := [name for name in group if name not in members]:
            yield f"folds[{i}]: no member is named '{unknown[0]}'"
            continue
        if len(set(group)) < max(2, len(group)) or seen & set(group):
            yield f"folds[{i}]: expected two members or more, each in one fold only"
        seen |= set(group)
        cells = [
            {(c.device, c.batch_size, c.second_device) for c in config.cells if c.member == name} for name in group
        ]
        if any(own != cells[0] for own in cells) or any(second for _, _, second in cells[0]):
            yield f"folds[{i}]: expected cells on the same devices, at the same batch sizes, each on one device"
        for message in _check_fused_settings(config, [members[name] for name in group]):
            yield f"folds[{i}]: {message}"
        if any(set(stage) & set(group) and not set(group) <= set(stage) for stage in stages):
            yield f"folds[{i}]: its members are in different stages of the cascade"
    yield from _check_fused_shadows(config)


def _check_fused_settings(config: RuntimeConfig, members: Sequence[Member]) -> Iterator[str]:
    if members and members[0].name in (config.shared_layers or ()):
        if len({member.sharing_key for member in members}) > 1:
            yield "expected members of one format, precision, `engines`, `prepare` and `columns`"
        if not all(member.can_share_layers for member in members):
            yield "only ONNX and torch members without `dropout`, `calibration` and `detection` can share layers"
        return
    if len({member.fusion_key for member in members}) > 1:
        yield "expected members of one format, precision, `engines`, `prepare` and `returns`"
    if not all(member.can_fuse for member in members):
        yield "members with `columns` or `dropout` cannot be fused"


def _check_fused_shadows(config: RuntimeConfig) -> Iterator[str]:
    if not is_stacked(config.inputs):
        return
    shadows = {member.name for member in config.members if member.shadow}
    for i, group in enumerate(config.folds):
        if shadows.intersection(group):
            yield f"folds[{i}]: a shadow in a stack runs with the highest level, and cannot be fused"
