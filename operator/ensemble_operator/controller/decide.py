"""All decisions of a cycle: devices and plans of each ensemble. Runs in the planning process; no I/O.

Everything is computed anew from what is seen. What was granted in the round before is remembered only to bridge the
moment between a decision and the pods that come of it; an operator that starts adopts what its pods say of themselves.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from ensemble_operator.controller.cluster_state import ClusterState, State
from ensemble_operator.controller.decision_cache import SchedulerCache
from ensemble_operator.controller.decision_round import _SchedulingCycle
from ensemble_operator.inventory.builder import LINUX
from ensemble_operator.inventory.slices import DriverSchema


class Scheduler:
    """Decides, cycle after cycle."""

    def __init__(
        self,
        gpu_reserve_bytes: int,
        dra_drivers: Mapping[str, DriverSchema],
        platforms: Collection[str] = LINUX,
        cache_claim: str = "",
    ) -> None:
        """Nothing is remembered yet.

        Args:
            gpu_reserve_bytes: Memory of each GPU that no member gets.
            dra_drivers: Drivers that publish GPUs, besides those that are known anyway.
            platforms: Those of the runtime's images.
            cache_claim: The claim of the model cache, which every pod mounts; empty: there is none.
        """
        self._memory = SchedulerCache(gpu_reserve_bytes, dra_drivers, platforms, cache_claim)

    def __call__(self, state: State, until: float) -> dict[Any, Any]:
        """The decisions for all ensembles.

        Args:
            state: Records by (kind, namespace, name), and what was told of profiling.
            until: When planning has to come to an end, of the monotonic clock.
        """
        self._memory.plan_until(until)
        return _SchedulingCycle(self._memory, ClusterState(state)).run()


def make_decider(
    gpu_reserve_bytes: int,
    dra_drivers: Mapping[str, DriverSchema],
    platforms: Collection[str] = LINUX,
    cache_claim: str = "",
) -> Scheduler:
    """What the worker process starts with."""
    return Scheduler(gpu_reserve_bytes, dra_drivers, platforms, cache_claim)
