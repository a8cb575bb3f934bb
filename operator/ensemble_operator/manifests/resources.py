"""Splits a plan into pods, and computes each pod's resource requests."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ensemble_operator.inventory.cpu import MILLIS, compute_pod_millis, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import get_resource_name
from ensemble_operator.inventory.pools import get_pod_group
from ensemble_operator.manifests.fusion import is_fused_only_to_sum
from ensemble_operator.manifests.labels import Cell
from ensemble_operator.manifests.prediction_log import compute_writer_bytes
from ensemble_operator.manifests.resource_limits import CPU, MEMORY, ResourceLimits
from ensemble_operator.planner import Plan
from ensemble_operator.profiles.profile import Point
from ensemble_runtime.config import IN_FLIGHT, DeviceKind, RuntimeConfig
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES, shared_memory_bound
from ensemble_runtime.config.transforms.spec import BUDGET_BODIES


@dataclass(frozen=True, slots=True)
class PodPlan:
    """The part of a plan that one pod runs."""

    index: int
    node: str
    devices: tuple[Device, ...]
    """The devices that run a cell or part of a partitioned one, in natural sort order. Slots follow this order."""
    cells: tuple[Cell, ...]

    @property
    def head(self) -> bool:
        """Whether this pod serves clients. The other pods are its shards."""
        return self.index == 0

    def of(self, kind: DeviceKind) -> tuple[Device, ...]:
        """Return the pod's devices of one kind."""
        return tuple(device for device in self.devices if device.kind is kind)


def split_plan_by_pod(plan: Plan) -> tuple[PodPlan, ...]:
    """Split a replica's plan by node. The first part, which has the most cells, is the head."""
    by_pod: dict[str, list[Cell]] = {}
    for cell in plan.cells:
        by_pod.setdefault(get_pod_group(cell[0]), []).append(cell)
    ordered = sorted(by_pod.items(), key=lambda item: (-len(item[1]), item[0]))
    devices = sorted(plan.devices, key=lambda device: _make_natural_sort_key(device.name))
    return tuple(
        PodPlan(index, cells[0][0].node, tuple(d for d in devices if get_pod_group(d) == group), tuple(cells))
        for index, (group, cells) in enumerate(ordered)
    )


def _make_natural_sort_key(name: str) -> tuple[tuple[str, int], ...]:
    return tuple((text, int(number or 0)) for text, number in re.findall(r"([^0-9]*)([0-9]*)", name))


MIB = 2**20
PROCESSES_BYTES = 512 * MIB
"""The memory of the supervisor, the gateway, the combiner and the libraries that CPU cells share with them."""
SLACK_BYTES = 256 * MIB
"""The part of that which a second model may borrow. The runtime checks the free memory before it loads one."""
TORCH_BYTES = 512 * MIB
"""The additional memory of torch."""
SIMULATED_CELL_BYTES = 64 * MIB
CONNECTION_BYTES = 64 * MIB
"""The head's memory for the batches in flight on each connection to a shard."""
SHARE_HEADROOM = 1.25
"""On a shared GPU, a cell may allocate this multiple of its profiled memory, because allocators fragment."""
CONTEXT_BYTES = 512 * MIB
"""The GPU memory that is assumed for a CUDA context if no profile states it."""
NO_LIMITS = ResourceLimits()
_MIN_LIMIT_BYTES = 64 * MIB
"""The smallest limit of a cell on a shared GPU. torch allocates in blocks of up to 20 MiB."""
MAX_NODE_FRACTION = 0.75
"""The part of a node's memory that a pod can expect to be free of DaemonSets."""
_GROWTH = 1.25
"""The size of a retrained model, relative to the previous one, that a pod has spare memory for."""
_BUFFERED_BODIES = 2
"""The number of maximum-size request bodies that a gateway may buffer outside the arena."""
_TUNING_BATCHES = 13
"""About the batches of outputs that a fused group holds on the host while it verifies its engines on a GPU."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The resource requests of a pod's container."""

    cpu_millis: int
    memory_bytes: int
    shared_memory_bytes: int
    """The part of `memory_bytes` that is shared memory."""
    gpus: tuple[tuple[str, int], ...]
    """The extended resource name and count of device-plugin GPUs."""
    exclusive: bool
    """Whether CPU requests equal limits, in whole cores, so that the kubelet can pin them."""
    memory_limited: bool = True
    """False if the memory need is not known yet."""

    def container(self, rules: ResourceLimits = NO_LIMITS) -> dict[str, Any]:
        """Return the container's `resources` field under the namespace's constraints."""
        memory = {"memory": format_memory(self.memory_bytes)}
        cpu = {"cpu": format_cpu(self.cpu_millis)}
        gpus = {name: str(count) for name, count in self.gpus}
        limits: dict[str, str] = {}
        if self.exclusive:
            limits |= cpu
        elif CPU in rules.limited:
            limits |= {"cpu": format_cpu(rules.limit(CPU, self.cpu_millis))}
        if self.memory_limited:
            limits |= memory
        elif MEMORY in rules.limited:
            limits |= {"memory": format_memory(rules.limit(MEMORY, self.memory_bytes))}
        limits |= gpus
        return {"requests": cpu | memory | gpus} | ({"limits": limits} if limits else {})


def compute_resources(part: PodPlan, plan: Plan, config: RuntimeConfig, *, torch: bool) -> Resources:
    """Compute the resource requests of a pod.

    Args:
        plan: The plan, whose profiles give the memory of each cell.
        config: The pod's configuration, which determines the size of the arena.
        torch: Whether the image contains torch.
    """
    cores = sum(count_cores(device) for device in part.of(DeviceKind.CPU))
    gpus = part.of(DeviceKind.GPU)
    shared = _round_up_to_mib(shared_memory_bound(config)) + MIB
    cells, loading = _compute_cell_requests(part, plan, config)
    connections = CONNECTION_BYTES * sum(remote.connections for remote in config.remotes)
    gateways = config.serving.gateway_count
    bodies = gateways * compute_body_bytes(config.serving.max_body_mib, has_transforms=bool(config.transforms))
    writers = compute_writer_bytes(config.serving, has_transforms=bool(config.transforms))
    own = PROCESSES_BYTES + (TORCH_BYTES if torch else 0) + writers
    transform_millis, transform_bytes = _compute_transform_requests(plan) if part.head else (0, 0)
    # No request arrives before the models are loaded, so loading and requests use the same memory.
    transient = max(loading, bodies + transform_bytes)
    anonymous = Counter(get_resource_name(device) for device in gpus if device.driver is None)
    return Resources(
        cpu_millis=compute_pod_millis(cores, len(gpus)) + compute_extra_gateway_millis(gateways) + transform_millis,
        memory_bytes=_round_up_to_mib(own + cells + connections + shared + transient),
        shared_memory_bytes=shared,
        gpus=tuple(sorted(anonymous.items())),
        exclusive=bool(cores),
    )


def list_summing_gpu_groups(part: PodPlan, plan: Plan, config: RuntimeConfig) -> list[list[Cell]]:
    """Return the cells of each group that is fused on one of a pod's GPUs only to sum its large outputs there."""
    members = {member.name: member for member in plan.problem.members}
    groups = []
    for gpu in part.of(DeviceKind.GPU):
        for names in plan.problem.folded:
            cells = [cell for cell in part.cells if cell[0] == gpu and cell[1] in names]
            if cells and is_fused_only_to_sum(config.outputs, gpu.kind, members[names[0]].profiles[gpu.type]):
                groups.append(cells)
    return groups


def _compute_cell_requests(part: PodPlan, plan: Plan, config: RuntimeConfig) -> tuple[int, int]:
    """Return the host memory of a pod's cells, and the additional memory that they need only while they load.

    The GPU memory of a summing group is mostly activations, which never reach the host. Its host memory is that of
    one process, with a pinned buffer for each batch in flight.
    """
    row_bytes = sum(spec.row_bytes for spec in config.outputs)
    groups = list_summing_gpu_groups(part, plan, config)
    grouped = [cell for cells in groups for cell in cells]
    serving = sum(get_host_bytes(cell, plan) for cell in part.cells if cell not in grouped)
    loading = 0
    for cells in groups:
        _, _, batch_size = cells[0]
        batch_bytes = batch_size * (len(cells) + 1) * row_bytes
        serving += GPU_CELL_BYTES + IN_FLIGHT * batch_bytes
        # Members are loaded and checked one at a time.
        loading += max(get_cell_bytes(cell, plan) for cell in cells) + _TUNING_BATCHES * batch_bytes
    return serving, loading


def compute_body_bytes(max_body_mib: int, *, has_transforms: bool) -> int:
    """Return the memory for the request bodies that one gateway holds outside the arena."""
    held_bodies = _BUFFERED_BODIES + (BUDGET_BODIES if has_transforms else 0)
    return held_bodies * max_body_mib * MIB


def _compute_transform_requests(plan: Plan) -> tuple[int, int]:
    """Return the millicores and the bytes of a replica's transform workers, which run in its head."""
    transform = plan.transform
    if transform is None:
        return 0, 0
    return MILLIS * transform.cores, transform.stage.compute_memory(transform.workers)


def compute_spare_bytes(part: PodPlan, plan: Plan, pod_bytes: int, *, is_replaced_whole: bool) -> int:
    """Return the host memory for a second copy of a pod's largest member, as far as its node has it.

    With `is_replaced_whole`, it is for all members and the transform workers.
    A pod with GPUs needs none: it requests host memory for their weights, and uses that only while it loads them.
    """
    if part.of(DeviceKind.CPU) != part.devices:
        return 0
    sizes = Counter[object]()
    groups = {name: group for group in plan.problem.folded for name in group}
    for cell in part.cells:
        sizes[groups.get(cell[1], cell[1])] += get_host_bytes(cell, plan)
    unused = int(MAX_NODE_FRACTION * part.devices[0].memory_bytes) - pod_bytes
    needed = sizes.total() + compute_worker_set_bytes(part, plan) if is_replaced_whole else max(sizes.values())
    return max(0, min(_round_up_to_mib(int(_GROWTH * needed)), unused // MIB * MIB))


def compute_worker_set_bytes(part: PodPlan, plan: Plan) -> int:
    """Return the memory of a second set of transform workers. The two sets share the memory for items."""
    transform = plan.transform
    if transform is None or not part.head:
        return 0
    return transform.stage.shared_bytes + transform.workers * transform.stage.idle_worker_bytes


def compute_extra_gateway_millis(gateways: int) -> int:
    """Return the millicores for all gateways but the first, whose CPU comes with the devices."""
    return MILLIS * (gateways - 1)


def get_cell_bytes(cell: Cell, plan: Plan) -> int:
    """Return the device memory of a cell, as profiled at its batch size."""
    return _get_point(cell, plan).memory_bytes


def get_incremental_bytes(cell: Cell, plan: Plan) -> int:
    """Return the device memory of a cell without the context, if an earlier cell on the device has created it."""
    point, first = _get_point(cell, plan), next(other for other in plan.cells if other[0] == cell[0])
    return point.memory_bytes - (0 if cell == first else point.context_bytes)


def get_cell_limit(cell: Cell, plan: Plan) -> int | None:
    """Return the GPU memory that a cell on a share may allocate, or None if its device is not shared."""
    return None if cell[0].share is None else _compute_limit(_get_point(cell, plan))


def compute_share_bytes(cells: Sequence[Point], processes: int) -> int:
    """Return the GPU memory of a share: the limits of its cells, and a CUDA context for each process."""
    context = max((point.context_bytes for point in cells), default=0) or CONTEXT_BYTES
    return _round_up_to_mib(sum(map(_compute_limit, cells)) + processes * context)


def _compute_limit(point: Point) -> int:
    return max(_MIN_LIMIT_BYTES, int(SHARE_HEADROOM * (point.memory_bytes - point.context_bytes)))


def get_second_device_bytes(cell: Cell, plan: Plan) -> int:
    """Return the memory of a partitioned cell on its second device, or 0 for other cells."""
    return _get_point(cell, plan).second_bytes if plan.second(*cell[:2]) is not None else 0


def _get_point(cell: Cell, plan: Plan) -> Point:
    device, name, batch = cell
    member = next(member for member in plan.problem.members if member.name == name)
    point = member.profiles[device.type].at(batch)
    assert point is not None  # plans use only profiled batch sizes
    return point


def get_host_bytes(cell: Cell, plan: Plan) -> int:
    """Return the host memory of a cell. The weights of a GPU cell pass through host memory."""
    if cell[0].kind is DeviceKind.SIMULATED:
        return SIMULATED_CELL_BYTES
    if cell[0].kind is DeviceKind.GPU and plan.is_in_process:  # the transform workers have that memory
        return 0
    stage = plan.open_problem.transform
    if cell[0].kind is DeviceKind.GPU and stage is not None and cell[1] in stage.modules:
        # The process of a GPU loads the whole program once. Each cell adds the host's part of its graphs.
        neighbours = [other for other in plan.cells if other[0] == cell[0]]
        is_first = cell == next(other for other in neighbours if other[1] in stage.modules)
        return GPU_CELL_BYTES + (stage.shared_bytes + stage.worker_bytes if is_first else 0)
    process = GPU_CELL_BYTES if cell[0].kind is DeviceKind.GPU else 0
    return process + get_cell_bytes(cell, plan) + get_second_device_bytes(cell, plan)


def format_cpu(millis: int) -> str:
    """Format millicores as a Kubernetes quantity, such as 2 or 500m."""
    return str(millis // 1000) if millis % 1000 == 0 else f"{millis}m"


def format_memory(size: int) -> str:
    """Format a multiple of one MiB in the canonical form of Kubernetes, such as 6090Mi or 2Gi."""
    mib = size // MIB
    return f"{mib // 1024}Gi" if mib % 1024 == 0 else f"{mib}Mi"


def _round_up_to_mib(size: int) -> int:
    return math.ceil(size / MIB) * MIB
