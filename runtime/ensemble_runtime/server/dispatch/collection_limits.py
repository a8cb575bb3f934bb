"""Derives the limits of the collector from the call costs that the cells have measured; see `engines.call_cost`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.stacking import is_stacked
from ensemble_runtime.config.transforms.spec import collects_requests, runs_records
from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.server.dispatch.collector import MAX_WAIT_SECONDS, REFILL_SECONDS, CollectionLimits
from ensemble_runtime.server.shm.arena import Arena

_REQUEST_SECONDS = 1.5e-4
"""About the CPU time that a gateway spends on a request. No member computes a batch during that time."""
_MIN_LARGE_BATCH_ROWS = 16
"""If fewer rows spread the fixed costs, the queues of busy cells hold enough of them."""
_REFRESH_SECONDS = 0.5


def derive_limits(costs: Sequence[CallCost], batch_size: int, devices: int, gateways: int) -> CollectionLimits | None:
    """Return the limits for one gateway, or None if requests gain nothing from waiting.

    Args:
        costs: The cost of each member, or fused group.
        batch_size: The smallest batch size of any cell.
    """
    fixed_seconds = sum(cost.fixed_seconds for cost in costs)
    row_seconds = sum(cost.row_seconds for cost in costs) + _REQUEST_SECONDS
    large_batch_rows = min(batch_size, round(fixed_seconds / row_seconds))
    if large_batch_rows < _MIN_LARGE_BATCH_ROWS:
        return None

    # The members of one batch run side by side, for as long as the slowest one takes.
    slowest_seconds = max(cost.fixed_seconds for cost in costs)
    busy_devices = fixed_seconds / slowest_seconds
    batches = max(1, round(devices / busy_devices))
    return CollectionLimits(
        large_batch_rows,
        batches=math.ceil(batches / gateways),
        refill_seconds=min(REFILL_SECONDS, fixed_seconds / 2),
        max_wait_seconds=max(MAX_WAIT_SECONDS, 2 * slowest_seconds),
    )


def has_plain_requests(config: RuntimeConfig) -> bool:
    """Return whether every request goes to all members at once, on local CPUs, and waits for all of them."""
    if config.remotes or config.shard or config.serving.quorum or config.combination.cascade:
        return False
    return not is_stacked(config.inputs) and all(device.kind is DeviceKind.CPU for device in config.devices)


def can_group_records(config: RuntimeConfig) -> bool:
    """Return whether an ensemble's records may be small. A small file may hold a large photo."""
    return runs_records(config) and not any(spec.media_types for spec in config.request_signature.inputs)


class MemberLimits:
    """The current limits of a runtime. They change when autotuning or an update replaces a model."""

    def __init__(self, arena: Arena) -> None:
        config = arena.config
        self.apply_before_transforms = collects_requests(config.transforms or ()) or can_group_records(config)
        """Whether the transform dispatcher collects the requests, so that their rows must not wait a second time."""
        self._arena = arena
        self._limits: CollectionLimits | None = None
        self._expires = -math.inf if has_plain_requests(config) else math.inf

    def read(self, now: float) -> CollectionLimits | None:
        """Return the limits, or None if the members' calls are cheap."""
        if now >= self._expires:
            self._limits = self._derive()
            self._expires = now if self._arena.starting[0] else now + _REFRESH_SECONDS
        return self._limits

    def _derive(self) -> CollectionLimits | None:
        config, geometry = self._arena.config, self._arena.geometry
        costs = []
        for leader in set(geometry.leaders):
            measured = [CallCost.read(self._arena.tuning_caches[cell]) for cell in geometry.cells_of[leader]]
            costs.append(min(measured))  # a disturbance only adds time
        batch_size = min(cell.batch_size for cell in config.cells)
        devices = {cell.device for cell in config.cells}
        return derive_limits(costs, batch_size, len(devices), geometry.gateways)
