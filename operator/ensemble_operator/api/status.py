"""The status of an `InferenceEnsemble`. It is output only, and never an input to planning."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import ConfigDict, Field, StringConstraints

from ensemble_operator.api.schema import keyed_list
from ensemble_runtime.config import MAX_MEMBERS, Name, Schema
from ensemble_runtime.config.rollouts.analysis import Verdict

Text = Annotated[str, StringConstraints(max_length=1024)]
LongText = Annotated[str, StringConstraints(max_length=32768)]
MAX_AVOIDED_NODES = 16
MAX_ENGINES = 16
MAX_PROBLEMS = 32
MAX_IMAGES = 8
MAX_SCALING_DECISIONS = 5
IN_PLACE = "InPlace"
COMMAND_ANNOTATION = "ensembles.dev/rollout-command"
"""The ensemble's annotation that decides a rollout by hand: `promote:ID` or `abort:ID`, with `status.rollout.id`."""
PROMOTE, ABORT = "promote", "abort"


class ConditionType(StrEnum):
    """The condition types, in lifecycle order."""

    ACCEPTED = "Accepted"
    PROFILED = "Profiled"
    PLANNED = "Planned"
    PROGRESSING = "Progressing"
    READY = "Ready"
    DEGRADED = "Degraded"
    SUSPENDED = "Suspended"
    UP_TO_DATE = "UpToDate"
    """The replicas serve the current spec, and no old pods remain. It does not wait for devices to scale up."""
    RECONCILING = "Reconciling"
    """A change is in progress. Present only while True, as kstatus expects."""
    STALLED = "Stalled"
    """Progress needs user action. Present only while True, as kstatus expects."""
    CONTESTED = "Contested"
    """Another operator also manages the ensemble. Present only while True."""
    DRIFTED = "Drifted"
    MERGING_STOPPED = "MergingStopped"
    """The cascade's agreement with the full ensemble is below the target. Present only while True."""
    CAPACITY_LIMITED = "CapacityLimited"
    """The ensemble serves, and further replicas wait for devices. Present only while True."""
    SCALING_ACTIVE = "ScalingActive"
    """The built-in autoscaler can follow the load. Present only with `spec.autoscaling`."""
    NODES_AVOIDED = "NodesAvoided"
    """The ensemble's pods did not work on some nodes, which are now its last choice. Present only while True."""


class FaultReason(StrEnum):
    """Why an ensemble avoids a node."""

    DEVICE_FAILURE = "DeviceFailure"
    START_ERROR = "StartError"
    POD_NOT_READY = "PodNotReady"
    SLOW_REPLICA = "SlowReplica"


class Condition(Schema):
    """One aspect of the ensemble's state, in the form of Kubernetes' metav1.Condition."""

    type: str = Field(max_length=316, description="The aspect, e.g. Ready or UpToDate.")
    status: Literal["True", "False", "Unknown"] = Field(description="Whether the condition holds.")
    reason: Text = Field(description="Machine-readable cause, in CamelCase.")
    message: LongText = Field(description="Details, and a remedy if there is one.")
    last_transition_time: str = Field(
        description="When `status` last changed.", json_schema_extra={"format": "date-time"}
    )
    observed_generation: int | None = Field(
        None, ge=0, description="Generation that the condition refers to. For Ready, the last one that served."
    )


class Problem(Schema):
    """One way in which the ensemble is not as specified."""

    reason: Text = Field(description="Machine-readable cause, in CamelCase.")
    message: LongText = Field(description="Details.")
    remedy: LongText | None = Field(
        None, description="What to do. Absent if the problem passes or follows from another."
    )
    condition: Text | None = Field(None, description="The type of the condition that shows it, if one does.")


class PlacedMember(Schema):
    """A member on a device."""

    member: Name = Field(description="Name of the member.")
    batch_size: int = Field(ge=1, description="Its maximum batch size on this device.")
    engines: tuple[Text, ...] | None = Field(
        None, max_length=MAX_ENGINES, description="Engines in use, or `reference`, once the pod has reported them."
    )
    demoted_engines: tuple[Text, ...] | None = Field(
        None, max_length=MAX_ENGINES, description="Engines that were disabled because they failed or were wrong."
    )
    verification: Text | None = Field(
        None, description="With `spec.verification`: Verified, or Unverified if the stored outputs do not apply."
    )
    accelerated_percent: int | None = Field(
        None,
        ge=0,
        le=100,
        description="With a saved `predict`: the model's calls that an engine or a cell has served, rounded to 10%.",
    )
    own_method_reason: Text | None = Field(
        None, description="Unless `acceleratedPercent` is 100: the commonest reason for the model's own method."
    )


class EstimatorCalls(Schema):
    """The scikit-learn estimators of one class, which a saved `predict` calls without a member."""

    name: Text = Field(description="Name of the class.")
    accelerated_percent: int = Field(ge=0, le=100, description="As for a member.")
    own_method_reason: Text | None = Field(None, description="As for a member.")


class MatrixRow(Schema):
    """A device in use, and the members on it."""

    node: Text = Field(description="Name of the node.")
    device: Text = Field(description="Name of the device on its node.")
    type: Text = Field(description="Device type, by which profiles are keyed.")
    uuid: Text | None = Field(None, description="GPU UUID, once the pod has reported it. Absent for CPU devices.")
    source: Text = Field(
        description="Inventory source: Labels, ResourceSlices, Static, or a pod that holds the device."
    )
    cells: tuple[PlacedMember, ...] = Field((), max_length=MAX_MEMBERS, description="The members on this device.")
    estimators: tuple[EstimatorCalls, ...] | None = Field(
        None, max_length=MAX_MEMBERS, description="For a pod's first device: the estimators that its workers call."
    )
    memory_mib: int | None = Field(None, ge=0, description="For a share of a GPU: its memory, in MiB.")
    gpu_time: float | None = Field(
        None, ge=0, description="For a share of a GPU: the fraction of time that the ensemble's rate needs."
    )


class LastFailure(Schema):
    """The most recent container failure."""

    pod: Text = Field(description="Name of the pod.")
    container: Text = Field(description="Name of the container.")
    exit_code: int = Field(description="The container's exit code.")
    message: LongText = Field(description="The container's termination message.")


class AvoidedNode(Schema):
    """A node on which a pod of the ensemble did not work."""

    node: Text = Field(description="Name of the node.")
    reason: Text = Field(description=f"One of {', '.join(FaultReason)}.")


class SeenInventory(Schema):
    """The devices that were available to the planner."""

    devices: int = Field(0, ge=0, description="Devices of the allowed kinds.")
    free: int = Field(0, ge=0, description="Devices that no ensemble holds.")
    sources: tuple[Text, ...] = Field((), max_length=8, description="Inventory sources.")


class ScalingDecision(Schema):
    """A change that the autoscaler made."""

    time: str = Field(description="When it was made.", json_schema_extra={"format": "date-time"})
    reason: Text = Field(description="ScaledUp, ScaledDown, Resized, MovedToCpu or MovedToGpu.")
    message: Text = Field(description="The new scale, and the load that it was chosen for.")


class AutoscalingStatus(Schema):
    """The scale that the autoscaler has chosen."""

    replicas: int = Field(ge=0, description="Desired replicas.")
    devices_per_replica: int = Field(ge=1, description="Devices of each desired replica.")
    idle: bool = Field(description="Whether the desired replicas run on CPU because the ensemble is idle.")
    capacity: float = Field(ge=0, description="Predicted rows per second of the desired replicas within `p99Ms`.")
    decisions: tuple[ScalingDecision, ...] = Field(
        (), max_length=MAX_SCALING_DECISIONS, description="The latest decisions, oldest first."
    )


class RolloutPhase(StrEnum):
    """The progress of a change to the pods."""

    PROFILING = "Profiling"
    LOADING = "Loading"
    ANALYZING = "Analyzing"
    HELD = "AwaitingPromotion"
    SWITCHING = "Switching"
    REPLACING = "Replacing"
    COMPLETE = "Complete"
    ROLLED_BACK = "RolledBack"


UNDECIDED_PHASES = (RolloutPhase.PROFILING, RolloutPhase.LOADING, RolloutPhase.ANALYZING, RolloutPhase.HELD)
"""The phases in which no client has seen the change."""


class RolloutStatus(Schema):
    """The version that serves, and the latest change to it."""

    version: Text = Field(description="The version that the pods are to serve. Responses name it as `revision`.")
    candidate: Text | None = Field(None, description="The version that is undecided, or was rolled back.")
    id: Text | None = Field(None, description="Present while `ensemblectl promote` or `abort` can decide the change.")
    method: Text | None = Field(None, description="InPlace, or the strategy with which the pods are replaced.")
    message: Text | None = Field(None, description="Why this method is used.")
    phase: Text | None = Field(None, description=f"{', '.join(RolloutPhase)}.")
    analysis: Verdict | None = Field(None, description="The figures of the analysis.")
    estimated_members: tuple[Name, ...] | None = Field(
        None, max_length=MAX_MEMBERS, description="Members whose memory and speed are a guess, for lack of a profile."
    )


class RuntimeState(StrEnum):
    """How the images of an ensemble compare with the operator's default ones."""

    CURRENT = "Current"
    OUTDATED = "Outdated"
    UPGRADING = "Upgrading"
    ROLLED_BACK = "RolledBack"
    PINNED = "Pinned"


class RuntimeStatus(Schema):
    """The runtime images of an ensemble."""

    state: Text = Field(
        description=(
            "Current: the ensemble runs the operator's default images. Outdated: it runs others. Upgrading: other "
            "images are being rolled out or rolled back. RolledBack: the default images failed, the previous ones "
            "serve, and the condition Degraded has the error. Pinned: it has its own `spec.placement.image`."
        )
    )
    images: tuple[Text, ...] | None = Field(None, max_length=MAX_IMAGES, description="The images of the pods.")
    blocked_by: Text | None = Field(None, description="Why the ensemble cannot be upgraded at present.")


class EnsembleStatus(Schema):
    """The most recently observed state and plan. Fields that a newer operator wrote are ignored."""

    model_config = ConfigDict(extra="ignore")

    observed_generation: int | None = Field(None, ge=0, description="Generation that this status refers to.")
    conditions: tuple[Condition, ...] = Field(
        (), max_length=32, description="The ensemble's conditions.", json_schema_extra=keyed_list("type")
    )
    replicas: int | None = Field(None, ge=0, description="Replicas that exist.")
    ready_replicas: int | None = Field(None, ge=0, description="Replicas that are ready.")
    autoscaling: AutoscalingStatus | None = Field(None, description="State of the built-in autoscaler.")
    rollout: RolloutStatus | None = Field(None, description="The version that serves, and the latest change to it.")
    runtime: RuntimeStatus | None = Field(None, description="The runtime images, and whether they are the default.")
    selector: str | None = Field(None, max_length=2048, description="Label selector of the pods, for autoscalers.")
    members: str | None = Field(None, max_length=64, description="Ready members out of all members, e.g. 3/4.")
    devices: int | None = Field(None, ge=0, description="Devices that the plan uses.")
    nodes: int | None = Field(None, ge=0, description="Nodes that the plan uses.")
    rate: float | None = Field(
        None,
        ge=0,
        description=(
            "Predicted throughput in rows per second, or with `transforms` in items per second. The Service spreads "
            "requests evenly, so this is the number of replicas times the throughput of the slowest."
        ),
    )
    observed_rate: float | None = Field(
        None, ge=0, description="Observed throughput in rows per second, updated when it changes by more than 10%."
    )
    plan: str | None = Field(None, max_length=64, description="Hash of the plan that is being served.")
    bottleneck: Text | None = Field(None, description="The component that limits throughput.")
    reason: Text | None = Field(None, description="Reason of the first problem. Absent if there is none.")
    problems: tuple[Problem, ...] | None = Field(
        None, max_length=MAX_PROBLEMS, description="All that is not as specified, with causes before their effects."
    )
    matrix: tuple[MatrixRow, ...] = Field(
        (), max_length=4096, description="The allocation matrix: devices and their members."
    )
    endpoints: tuple[Text, ...] = Field((), max_length=8, description="URLs of the ensemble.")
    last_failure: LastFailure | None = Field(None, description="The most recent container failure.")
    avoided_nodes: tuple[AvoidedNode, ...] | None = Field(
        None, max_length=MAX_AVOIDED_NODES, description="Nodes that the ensemble uses only if no other has capacity."
    )
    preempted_by: Text | None = Field(None, description="NAMESPACE/NAME of the ensemble that preempted this one.")
    inventory: SeenInventory | None = Field(None, description="Devices that were available to the planner.")
