"""On which nodes an ensemble's pods may start."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field

from ensemble_operator.api.placement import Spot, Toleration, TolerationOperator
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.node import Node, Taint
from ensemble_operator.inventory.volume_record import NodeAffinity
from ensemble_runtime.config import DeviceKind

_BLOCKING_EFFECTS = ("NoSchedule", "NoExecute")


@dataclass(frozen=True, slots=True)
class NodeConstraints:
    """What an ensemble asks of nodes and devices."""

    kinds: frozenset[DeviceKind] = frozenset({DeviceKind.GPU, DeviceKind.CPU})
    cores_per_device: int = 1
    tolerations: tuple[Toleration, ...] = ()
    """Besides that of the taint nvidia.com/gpu, which our pods always tolerate."""
    node_selector: Mapping[str, str] = field(default_factory=dict)
    pinned: bool = False
    """Only GPUs that can be asked for one by one: those with a UUID."""
    spot: Spot = Spot.ALLOWED
    volumes: tuple[NodeAffinity, ...] = ()
    """Of volumes that its pods mount and that are not to be had everywhere."""
    gpus: int | None = None
    """So many more its namespace may have; None: as many as there are."""
    millis: int | None = None
    """The same of thousandths of a core."""

    @property
    def key(self) -> Hashable:
        """The same for the same terms."""
        selector = tuple(sorted(self.node_selector.items()))
        asked = self.kinds, self.cores_per_device, self.tolerations, selector, self.pinned, self.spot
        return *asked, self.volumes, self.gpus, self.millis


def explain_unschedulable(node: Node, terms: NodeConstraints) -> str | None:
    """Why no new cell of the ensemble may start on a node; None where it may."""
    if node.excluded is not None:
        return node.excluded
    for label, value in terms.node_selector.items():
        if node.labels.get(label) != value:
            return f"NotSelected: {label} is not {value}"
    if terms.spot is not Spot.ALLOWED and node.spot is not (terms.spot is Spot.ONLY):
        return f"Spot: spec.placement.spot is {terms.spot}, and it is {'one' if node.spot else 'none'}"
    for reach in terms.volumes:
        if not reach.includes(node.name, node.labels, to_come=node.pool is not None):
            return f"VolumeElsewhere: volume {reach.volume} is not to be had there"
    taint = next(
        (t for t in node.taints if t.effect in _BLOCKING_EFFECTS and not _is_tolerated(t, terms.tolerations)), None
    )
    return f"Tainted: {taint}" if taint is not None else None


def must_leave(node: Node, terms: NodeConstraints, *, chosen: bool = False) -> bool:
    """Whether what runs on a node has to leave it: the node is away or evicts, or is not selected any more.

    Args:
        node: The node.
        terms: What the ensemble asks for.
        chosen: Whether the node was chosen by these terms: as with Kubernetes' own selectors, a label that it loses
            later (feature discovery takes its labels away when it ends) moves nothing.
    """
    return (
        not node.ready
        or (not chosen and any(node.labels.get(label) != value for label, value in terms.node_selector.items()))
        or any(taint.effect == "NoExecute" and not _is_tolerated(taint, terms.tolerations) for taint in node.taints)
    )


def _is_tolerated(taint: Taint, tolerations: Iterable[Toleration]) -> bool:
    return taint.key == GPU or any(_matches_taint(toleration, taint) for toleration in tolerations)


def _matches_taint(toleration: Toleration, taint: Taint) -> bool:
    if toleration.effect is not None and toleration.effect.value != taint.effect:
        return False
    if toleration.key is not None and toleration.key != taint.key:
        return False
    return toleration.operator is TolerationOperator.EXISTS or (toleration.value or "") == taint.value
