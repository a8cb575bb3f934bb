"""The planner's input."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ensemble_operator.api.objective import Objective
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.model.transforms import TransformStage
from ensemble_operator.profiles.profile import Profile
from ensemble_runtime.config import MAX_MEMBERS
from ensemble_runtime.errors import ManifestError

MAX_DEVICES = 4096


@dataclass(frozen=True, slots=True)
class PlanMember:
    """A member and its cost on each device type that it may run on."""

    name: str
    profiles: Mapping[str, Profile]
    """Profiles by device type, with permitted batch sizes only. An absent type cannot run the member."""
    pairs: Mapping[str, Profile] = field(default_factory=dict)
    """Profiles by type of device pair that the member can be partitioned over (see `variants.partitioning`)."""
    load: float = 1.0
    """Fraction of the ensemble's rows that reach the member. Members with equal load form a cascade stage."""


@dataclass(frozen=True, slots=True)
class Fold:
    """A fused group: members that share layers or an architecture, and their joint cost by device type."""

    members: tuple[str, ...]
    profiles: Mapping[str, Profile]


@dataclass(frozen=True, slots=True)
class OpenStages:
    """A two-stage cascade whose first stage holds most of the weight. The planner assigns the members."""

    rule: str
    weights: tuple[float, ...]
    """Member weights, in the problem's order."""
    further: float
    """Fraction of rows that reach the second stage, assumed independent of the members in the first."""


@dataclass(frozen=True, slots=True)
class RowQueue:
    """The runtime's queue, which limits the rows in flight (see `variants.rows_in_flight`)."""

    rows: int
    """The capacity of one gateway's queue."""
    gateways: int = 1
    is_ordered: bool = False
    """Whether an item has several rows, whose outputs are merged in order."""


@dataclass(frozen=True, slots=True)
class Problem:
    """The devices (rows) and members (columns) of the allocation matrix, and the objective."""

    devices: tuple[Device, ...]
    members: tuple[PlanMember, ...]
    objective: Objective = field(default_factory=Objective)
    interference: Mapping[tuple[str, str, str], float] = field(default_factory=dict)
    """(device type, member, member) -> ratio of the measured co-located rate to the sequential rate, with each member
    at its middle batch size.
    """
    node_cost: float = 0.001
    """The fraction by which each additional node must raise the rate to be used."""
    running: Mapping[tuple[str, str, str], int] = field(default_factory=dict)
    """Running cells: (node, device, member) -> batch size. Empty on a cold start."""
    move_cost: float = 0.01
    """With `running`: the fraction by which each started or changed cell must raise the rate."""

    companions: Mapping[tuple[str, str], Device] = field(default_factory=dict)
    """(node, device) -> the CPU set that is paired with it. Paired CPU sets are not listed in `devices`."""
    split: frozenset[str] = frozenset()
    """Members that use both devices of a pair."""
    open_stages: OpenStages | None = None
    """Set for a cascade whose stages the planner chooses."""
    folds: tuple[Fold, ...] = ()
    """Candidate fused groups."""
    folded: tuple[tuple[str, ...], ...] = ()
    """Chosen fused groups. Their members have identical columns, and profiles that hold their share of the cost."""
    fixed: bool = False
    """Evaluate the running cells without searching for another plan."""
    is_offline: bool = False
    """Whether the plan is for batch inference, where fusion may slow single rows."""
    transform: TransformStage | None = None
    """The ensemble's transforms. The rest of the problem, including the objective, counts the members' rows."""
    combiner_rate: float | None = None
    """If each item has many rows with large outputs: the rows per second that the combiner sustains without fusion.

    A fused plan that reaches this rate is preferred, and it may slow single rows.
    """
    queue: RowQueue | None = None
    """Without a queue, any number of rows may be in flight."""

    def __post_init__(self) -> None:
        if not 1 <= len(self.devices) <= MAX_DEVICES:
            raise ManifestError(f"devices: got {len(self.devices)}, expected 1 to {MAX_DEVICES}")
        if not 1 <= len(self.members) <= MAX_MEMBERS:
            raise ManifestError(f"members: got {len(self.members)}, expected 1 to {MAX_MEMBERS}")
        if len({(device.node, device.name) for device in self.devices}) != len(self.devices):
            raise ManifestError("devices: two devices of one node share a name; names must be unique within a node")
        if len({member.name for member in self.members}) != len(self.members):
            raise ManifestError("members: names must be unique")
        for member in self.members:
            if not 0 < member.load <= 1:
                raise ManifestError(f"load of '{member.name}': got {member.load}, expected a fraction in (0, 1]")
        for name, value in (("nodeCost", self.node_cost), ("moveCost", self.move_cost)):
            if not 0 <= value <= 1:
                raise ManifestError(f"{name}: got {value}, expected a fraction between 0 and 1")
        for key, factor in self.interference.items():
            if not 0.05 <= factor <= 20:
                raise ManifestError(f"interference of {key}: got {factor}, expected a ratio between 0.05 and 20")
