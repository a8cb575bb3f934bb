"""The results of `ensemble-runtime partition`. The first device is the scarce one, whose memory is constrained."""

from typing import NotRequired, final

from typing_extensions import TypedDict

from ensemble_runtime.commands.messages.profiles import BatchCost, ProfileIdentity


@final
class PartitionProgress(TypedDict):
    """The number of measurements of operators that have been made."""

    measured: int
    of: int


class DeviceRecord(TypedDict):
    """One of the two devices."""

    name: str
    kind: str
    type: str


class LinkRecord(TypedDict):
    """The cost of a copy in one direction."""

    latencyUs: float
    secondsPerGib: float


class ScheduleRecord(TypedDict):
    """The latency and the memory of a schedule."""

    timeSteps: int | None
    byGates: bool
    makespanMs: float
    scarceBytes: int
    scarceWeightBytes: int
    otherBytes: int


class ChosenSchedule(ScheduleRecord):
    """The schedule that best meets the objective."""

    busyMs: list[float]
    crossings: int
    operators: int
    groups: int


class PlacementRecord(TypedDict):
    """The device of each operator, and their order."""

    device: dict[str, int]
    order: list[str]


class Interval(TypedDict):
    """A bar of the Gantt chart."""

    name: str
    startMs: float
    endMs: float


class TaskRecord(Interval):
    """The execution of an operator."""

    device: int


_Copy = TypedDict("_Copy", {"bytes": int, "from": int})


class TransferRecord(Interval, _Copy):
    """The copy of a tensor to the other device."""


class OptimalityGap(TypedDict):
    """The distance from the best schedule of an exhaustive search, and whether that search finished."""

    fraction: float
    proven: bool


class PlanRecord(TypedDict):
    """A partition. The optional keys hold its chart, and its times if it was run."""

    objective: str
    latencyMs: float | None
    devices: list[DeviceRecord]
    simulated: bool
    links: list[LinkRecord]
    choice: ChosenSchedule
    baselines: list[ScheduleRecord | None]
    """The whole model on each device, if it fits."""
    placement: PlacementRecord
    curve: NotRequired[list[ScheduleRecord]]
    bars: NotRequired[list[TaskRecord]]
    transfers: NotRequired[list[TransferRecord]]
    gap: NotRequired[OptimalityGap]
    measuredMs: NotRequired[float]
    threadsMs: NotRequired[float]
    """The unpartitioned model, with threads on both devices."""


@final
class PartitionReport(ProfileIdentity, BatchCost, PlanRecord):
    """The partition for one batch size, and its point of a profile."""

    secondBytes: int
    fixedBytes: int
