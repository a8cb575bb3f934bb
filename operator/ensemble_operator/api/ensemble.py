"""The `InferenceEnsemble` resource."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, ConfigDict, Field, StringConstraints, ValidationInfo, model_validator

from ensemble_operator.api.autoscaling import MAX_REPLICAS, Autoscaling
from ensemble_operator.api.common_metadata import CommonMetadata
from ensemble_operator.api.contradiction import Path, distinct, refuse
from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.api.placement import Placement
from ensemble_operator.api.plugins import check_plugin_names
from ensemble_operator.api.rollout import Mode, Preemption, Rollout, ServiceSettings
from ensemble_operator.api.schema import SET, keyed_list
from ensemble_operator.api.status import EnsembleStatus
from ensemble_runtime.config import (
    MAX_MEMBERS,
    BatchSize,
    Combination,
    DeviceKind,
    Member,
    ModelSource,
    Name,
    Schema,
    Serving,
    TensorSpec,
)
from ensemble_runtime.config.base import Choice, optional
from ensemble_runtime.config.capacity.gpu_support import list_frameworks
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.explanation import Explanation, check_explanation
from ensemble_runtime.config.features import check_exclusions
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.member import Engines, with_short_labels
from ensemble_runtime.config.outputs import check_ensemble
from ensemble_runtime.config.record_columns import check_record_settings
from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.config.transforms.spec import (
    MAX_TRANSFORMS,
    TransformSpec,
    check_transforms,
    derive_request_signature,
    list_gpu_bound_members,
    list_module_members,
)
from ensemble_runtime.config.verification import Verification

API_VERSION = "ensembles.dev/v1alpha1"
MAX_TENSORS = 64
MAX_BATCH_SIZES = 32

TO_EVALUATE = "to evaluate"
"""A validation context flag: cascade thresholds may be missing, because evaluation is about to find them."""


ServiceName = Annotated[str, StringConstraints(pattern=r"^[a-z]([-a-z0-9]*[a-z0-9])?$", max_length=63)]
DeviceType = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.:-]*$", max_length=128)]
DeviceKinds = Annotated[tuple[DeviceKind, ...], Field(min_length=1, max_length=len(DeviceKind)), distinct()]
Tensors = Annotated[tuple[TensorSpec, ...], Field(min_length=1, max_length=MAX_TENSORS), distinct("name")]


class Metadata(Schema):
    """The metadata that this API uses. Fields that the API server adds are ignored."""

    model_config = ConfigDict(extra="ignore")

    name: Name
    namespace: Name = "default"
    labels: dict[str, str] = Field({})
    annotations: dict[str, str] = Field({})


class EnsembleMetadata(Metadata):
    """Metadata whose name is also valid for the ensemble's Service."""

    name: ServiceName


class MemberSpec(Member):
    """One model of the ensemble, with its weight and its constraints for the planner."""

    batch_sizes: Annotated[tuple[BatchSize, ...], distinct()] = Field(
        (1, 2, 4, 8, 16, 32, 64, 128),
        min_length=1,
        max_length=MAX_BATCH_SIZES,
        description="Batch sizes that the planner may choose from.",
        json_schema_extra=SET,
    )
    device_kinds: DeviceKinds = Field(
        tuple(DeviceKind),
        description=(
            "Device kinds on which the member may run. A format that computes only on CPUs, such as a tree model, "
            "gets no GPU unless CPU is excluded here or in `devices.kinds`."
        ),
        json_schema_extra=SET,
    )
    fuse: bool = Field(
        True, description="Fuse the member with others that share its layers or architecture, if faster."
    )

    @property
    def is_cpu_only(self) -> bool:
        """Whether neither the model nor its preprocessing can compute on a GPU."""
        if not format_info(self.model.format).is_tabular:
            return False
        return self.prepare is None or format_info(self.prepare.format).is_tokenizer

    @model_validator(mode="after")
    def _check_model_predicts(self) -> Self:
        if format_info(self.model.format).is_tokenizer:
            raise ValueError("`model.format`: a tokenizer is not a model; move it to `prepare`")
        return self


class SimulatedDevices(Schema):
    """Simulated devices, with the memory given here and the batch latencies of ModelProfiles."""

    type: DeviceType = Field(description="Device type by which profiles are keyed, e.g. NVIDIA-A100-SXM4-40GB.")
    count: int = Field(1, ge=1, le=4096, description="Number of devices.")
    memory_mib: int = Field(ge=1, le=2**24, description="Memory of each device, in MiB.")


class Sharing(Choice):
    """The ensembles with which a replica may share a GPU."""

    NAMESPACE = "Namespace"


class DeviceChoice(Schema):
    """The devices that may serve the ensemble."""

    kinds: DeviceKinds | None = Field(
        None,
        description=(
            "Allowed device kinds. Default: Simulated if `simulated` lists devices, otherwise GPU and CPU. In "
            "a cluster, a member that ran on a GPU moves to a CPU only if CPU is listed here."
        ),
        json_schema_extra=SET,
    )
    max: int | None = Field(
        None,
        ge=1,
        le=65_536,
        description=(
            "Maximum devices per replica. Default: no limit locally, and the number of members in a cluster. There, a "
            "replica without GPUs or an `objective` takes at most two, unless its members need more."
        ),
    )
    sharing: Sharing | None = Field(
        None,
        description=(
            "Namespace: in a cluster, a replica that needs only part of a GPU shares it with other ensembles of this "
            "namespace that opt in. The isolation is cooperative. Default: every replica has its own devices."
        ),
    )
    cpu_cores_per_device: int = Field(1, ge=1, le=1024, description="Number of cores in one CPU device.")
    simulated: Annotated[tuple[SimulatedDevices, ...], distinct("type")] = Field(
        (),
        max_length=64,
        description="Simulated devices, for trying a plan without the hardware.",
        json_schema_extra=keyed_list("type"),
    )

    @model_validator(mode="after")
    def _check_simulated(self) -> Self:
        if self.kinds is not None and (DeviceKind.SIMULATED in self.kinds) != bool(self.simulated):
            message = "expected Simulated if and only if `simulated` lists devices"
            refuse([(("kinds",), message)])
        return self

    @property
    def effective_kinds(self) -> tuple[DeviceKind, ...]:
        """The allowed device kinds, with the default applied."""
        if self.kinds is not None:
            return self.kinds
        return (DeviceKind.SIMULATED,) if self.simulated else (DeviceKind.GPU, DeviceKind.CPU)


class EnsembleSpec(Schema):
    """The desired state of an ensemble."""

    members: Annotated[tuple[MemberSpec, ...], distinct("name")] = Field(
        min_length=1,
        max_length=MAX_MEMBERS,
        description="The models. Their inputs and outputs are matched to the ensemble's by name.",
        json_schema_extra=keyed_list("name"),
    )
    inputs: Tensors = Field(
        min_length=1,
        max_length=MAX_TENSORS,
        description="Input tensors of the ensemble.",
        json_schema_extra=keyed_list("name"),
    )
    outputs: Annotated[Tensors, AfterValidator(with_short_labels)] = Field(
        min_length=1,
        max_length=MAX_TENSORS,
        description="Output tensors of the ensemble.",
        json_schema_extra=keyed_list("name"),
    )
    transforms: tuple[TransformSpec, ...] | None = optional(
        "Steps that turn each item of a request, such as a photo, into rows of `inputs`, and their combined `outputs` "
        "into its result. They are listed from the request to the members, and run in CPU worker processes.",
        min_length=1,
        max_length=MAX_TRANSFORMS,
    )
    combination: Combination = Field(Combination(), description="How the members' predictions are combined.")
    verification: Verification | None = optional(
        "The stored inputs and outputs of each step, which every replica must reproduce before it serves."
    )
    explanation: Explanation | None = optional(
        "Enables the route `:explain`, which returns Shapley values of the result for the columns of a record."
    )
    disable_engines: bool | None = optional(
        "Serve and profile every member with its reference model alone: without CUDA streams and graphs, other GPU or "
        "CPU engines, fusion and partitions. It overrides the members' settings, and needs their `model.sha256`."
    )
    objective: Objective = Field(Objective(), description="The planner's objective.")
    serving: Serving = Field(Serving(), description="Timeouts, queue limits, ports, TLS and authentication.")
    devices: DeviceChoice = Field(DeviceChoice(), description="Devices that may serve the ensemble.")
    replicas: int = Field(
        1,
        ge=0,
        le=MAX_REPLICAS,
        description=(
            "Number of replicas in a cluster, each with its own devices. `autoscaling` overrides it, except for 0 with "
            "`autoscaling.scaleToZero`."
        ),
    )
    autoscaling: Autoscaling | None = Field(
        None, description="In a cluster, size and count the replicas so that the traffic meets `objective.p99Ms`."
    )
    mode: Mode = Field(
        Mode.SERVE, description="Serve applies the plan. PlanOnly reports it in the status and creates nothing."
    )
    suspend: bool = Field(False, description="Stop serving and release the devices, without deleting the ensemble.")
    priority: int = Field(
        0,
        ge=-1_000_000_000,
        le=1_000_000_000,
        description=(
            "Rank among the ensembles of this namespace: when devices are scarce, higher priorities get them first, "
            "then older ensembles. Across namespaces, `placement.priorityClassName` decides."
        ),
    )
    preemption: Preemption = Field(
        Preemption.NEVER, description="LowerPriority allows preempting ensembles of lower priority."
    )
    restarted_at: str | None = Field(
        None,
        max_length=64,
        description="Changing this value rolls out new pods. `ensemblectl restart` sets it to the current time.",
    )
    rollout: Rollout = Field(Rollout(), description="How changes are rolled out.")
    service: ServiceSettings | None = Field(
        None, description="Type, labels and annotations of the Service in a cluster. Changing them restarts no pod."
    )
    common_metadata: CommonMetadata | None = optional(
        "Labels and annotations of all the ensemble's objects in a cluster. Changing them restarts no pod: Services, "
        "NetworkPolicies and the PodDisruptionBudget get them at once, and other objects when they are created."
    )
    placement: Placement = Field(Placement(), description="Node constraints and pod settings.")

    @property
    def row_bytes(self) -> int:
        """The maximum size of an input row in bytes, on which a model's profile depends."""
        return sum(tensor.row_bytes for tensor in self.inputs)

    @property
    def request_signature(self) -> ItemSignature:
        """What clients send and receive for one item. It is derived at each access."""
        return derive_request_signature(self)

    def get_device_kinds(self, member: MemberSpec) -> tuple[DeviceKind, ...]:
        """Return the kinds to profile and plan a member on: its `deviceKinds`, without a GPU that would stay idle.

        The members of a program that was saved on a GPU get no CPU, unless the spec allows no GPU.
        """
        kinds = member.device_kinds
        allows_gpu = DeviceKind.GPU in kinds and DeviceKind.GPU in self.devices.effective_kinds
        if allows_gpu and member.name in list_gpu_bound_members(self):
            return (DeviceKind.GPU,)
        if member.is_cpu_only and DeviceKind.CPU in kinds and DeviceKind.CPU in self.devices.effective_kinds:
            return tuple(kind for kind in kinds if kind is not DeviceKind.GPU)
        return kinds

    @property
    def gpu_frameworks(self) -> frozenset[str]:
        """The frameworks of the members that may run on GPUs."""
        members = [member for member in self.members if DeviceKind.GPU in member.device_kinds]
        return frozenset().union(*map(self.list_member_frameworks, members))

    def list_member_frameworks(self, member: MemberSpec) -> frozenset[str]:
        """Return the libraries that compute a member on a GPU."""
        return frozenset({"torch"}) if member.name in list_module_members(self) else list_frameworks([member])

    @property
    def can_use_gpus(self) -> bool:
        """Whether any member may run on a GPU."""
        is_allowed = DeviceKind.GPU in self.devices.effective_kinds
        return is_allowed and any(DeviceKind.GPU in self.get_device_kinds(member) for member in self.members)

    @property
    def _models_by_field(self) -> dict[str, ModelSource]:
        sources = {"combination.model": self.combination.model}
        for i, member in enumerate(self.members):
            sources |= {f"members[{i}].model": member.model, f"members[{i}].prepare": member.prepare}
        return {f"spec.{path}": source for path, source in sources.items() if source is not None}

    @property
    def pickle_fields(self) -> tuple[str, ...]:
        """The paths of the fields that let pods load a pickle, and the Python modules that it imports."""
        fields = [path for path, source in self._models_by_field.items() if source.allow_pickle]
        fields += [
            f"spec.transforms[{i}]" for i, transform in enumerate(self.transforms or ()) if transform.allow_pickle
        ]
        return tuple(f"{path}.allowPickle" for path in fields)

    @property
    def custom_code_fields(self) -> tuple[str, ...]:
        """The paths of the fields that make pods run the author's code, which a cluster's administrator must allow."""
        fields = [path for path, source in self._models_by_field.items() if format_info(source.format).runs_code]
        for i, transform in enumerate(self.transforms or ()):
            if transform.parse_options().runs_code:
                fields.append(f"spec.transforms[{i}]")
        return (*fields, *(["spec.placement.image"] if self.placement.image else []))

    @model_validator(mode="after")
    def _check_consistency(self, info: ValidationInfo) -> Self:
        named = {"members", "outputs", "combination", "placement"}
        refuse(check_plugin_names(self.model_dump(mode="json", include=named, exclude_defaults=True)))
        combined = sum(not member.shadow for member in self.members)
        refuse(
            [
                *check_exclusions(self),
                *self._check_combination(evaluated=TO_EVALUATE not in (info.context or ())),
                *self.serving.contradictions(combined),
                *self._check_devices(),
            ]
        )
        refuse(check_transforms(self))  # it relies on valid outputs
        refuse(self._check_transform_rule())
        refuse([*check_record_settings(self), *check_explanation(self, self.explanation)])
        return self

    @model_validator(mode="after")
    def _apply_disable_engines(self) -> Self:
        """Rewrite the members, from which profiles, plans, revisions and the runtime's configuration are derived."""
        if not self.disable_engines:
            return self
        message = "missing; `disableEngines` needs it, because the member's profiles are stored under both"
        unpinned = [i for i, member in enumerate(self.members) if member.model.sha256 is None]
        refuse((("members", i, "model", "sha256"), message) for i in unpinned)
        plain = {"engines": Engines(disable=("*",)), "fuse": False, "partition": None}
        members = tuple(member.model_copy(update=plain) for member in self.members)
        object.__setattr__(self, "members", members)  # the model is frozen, and a validator must return `self`
        return self

    def _check_transform_rule(self) -> Iterator[tuple[Path, str]]:
        """Reject whatever would read the combined rows, if nothing computes them."""
        if rule_traits(self.combination.rule).combines:
            return
        if not any(transform.parse_options().reads_members for transform in self.transforms or ()):
            yield ("combination", "rule"), "no transform reads the members' outputs; choose a rule such as Mean"

    def _check_combination(self, *, evaluated: bool) -> Iterator[tuple[Path, str]]:
        rule, weights = self.combination.rule, [member.weight for member in self.members if not member.shadow]
        if not weights:
            yield ("members",), "every member is a shadow; expected at least one that is combined"
        elif rule_traits(rule).needs_positive_weight and not any(weights):
            yield ("members",), f"all weights are 0; rule {rule} needs a positive one on a member that is combined"
        else:
            yield from check_ensemble(self, evaluated=evaluated)

    def _check_devices(self) -> Iterator[tuple[Path, str]]:
        kinds = self.devices.effective_kinds
        for i, member in enumerate(self.members):
            if not set(kinds) & set(member.device_kinds):
                message = f"none of these kinds is allowed; `spec.devices` allows {', '.join(kinds)}"
                yield ("members", i, "deviceKinds"), message
        if self.autoscaling is None:
            return
        member_kinds = map(self.get_device_kinds, self.members)
        allows_cpu = all(DeviceKind.CPU in allowed for allowed in (kinds, *member_kinds))
        if self.objective.goal is not Goal.GOODPUT:
            yield ("objective",), "autoscaling needs a latency target; set `p99Ms`, without `goal` and `rate`"
        elif self.autoscaling.idle is not None and not allows_cpu:
            yield ("autoscaling", "idle"), "needs CPU in `devices.kinds` and in every member's `deviceKinds`"


class InferenceEnsemble(Schema):
    """An ensemble of models that is served as one."""

    api_version: Literal["ensembles.dev/v1alpha1"]
    kind: Literal["InferenceEnsemble"]
    metadata: EnsembleMetadata
    spec: EnsembleSpec
    status: EnsembleStatus | None = None
