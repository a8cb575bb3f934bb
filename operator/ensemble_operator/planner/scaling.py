"""The autoscaling policy: from load samples to the size and the number of replicas.

`observe` folds a sample into a `LoadHistory`, and `choose_scale` maps that history to a `Scale`. Both are pure, so the
operator and `benchmarks/autoscale.py` run the same code. Rates are in rows per second, and times in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ensemble_operator.api.autoscaling import MAX_REPLICAS, Autoscaling
from ensemble_operator.planner.plan import Plan
from ensemble_runtime.config import DeviceKind

POLL_SECONDS = 5.0
_LEVEL_SECONDS = 60.0
_BURST_MEMORY_SECONDS = 900.0
_BURST_SIGMAS = 3.0
_MAX_HEADROOM = 1.5
"""Limit of the provisioned rate as a multiple of the recent peak. One step in the load is not yet burstiness."""
_DRAIN_SECONDS = 30.0
"""Time in which the added capacity should clear a backlog."""
_SLOW_SAMPLES = 3
_EFFICIENCY_STEP, _MIN_EFFICIENCY, _RECOVERY_SECONDS = 0.85, 0.25, 7200.0
_REBALANCE_SECONDS = 40.0
"""Time after a change until persistent connections have spread over the replicas."""
_RESIZE_SAVING = 0.15
_RESIZE_PAYBACK_SECONDS = 900.0
"""A resize runs both sets of replicas during one start-up. The saved devices must make up for that within this time."""
_SIZE_TOLERANCE = 1.1
"""A smaller replica size is preferred if it needs at most this factor more devices, since it scales in finer steps."""


@dataclass(frozen=True, slots=True)
class Scale:
    """A number of equal replicas."""

    replicas: int
    devices: int
    """Devices per replica."""
    idle: bool = False
    """Whether they are the CPU replicas of an idle ensemble."""

    def __str__(self) -> str:
        kind = "CPU device" if self.idle else "device"
        return (
            f"{self.replicas} replica{'s' * (self.replicas != 1)} of {self.devices} {kind}{'s' * (self.devices != 1)}"
        )


@dataclass(frozen=True, slots=True)
class ScalingOptions:
    """An ensemble's current scale and its alternatives, as the scheduler reports them."""

    scale: Scale
    goodput: Mapping[int, float]
    """By devices per replica, the rate that one replica serves within the latency target."""
    obtainable: Mapping[int, int] = field(default_factory=dict)
    """By devices per replica, how many replicas exist or fit on free devices. An absent size is not limited."""
    idle_devices: int = 0
    """Devices of a CPU replica, or 0 if there is no such plan."""
    idle_rate: float = 0.0
    """Throughput of a CPU replica."""
    is_settled: bool = True
    """Whether the desired replicas are ready, and no others remain."""

    def get_capacity(self, scale: Scale) -> float:
        """Return the rate that a scale serves."""
        return scale.replicas * (self.idle_rate if scale.idle else self.goodput.get(scale.devices, 0.0))


@dataclass(frozen=True, slots=True)
class LoadSample:
    """The load on all replicas since the previous sample."""

    time: float
    rate: float
    """The arrival rate, including rows that were dropped or still wait."""
    backlog: float = 0.0
    """Rows in the queues beyond those that can meet the latency target."""
    is_slow: bool = False
    """Whether the mean latency exceeded the target."""


@dataclass(frozen=True, slots=True)
class LoadHistory:
    """A constant-size summary of the samples so far."""

    time: float
    hold_until: float
    """No capacity is released before this time, because the load of the last window is not fully known."""
    busy_at: float
    """The last time at which the ensemble was not idle."""
    unsettled_at: float
    rate: float | None = None
    level: float = 0.0
    """The rate, averaged over about a minute."""
    lagged: float = 0.0
    """The rate, averaged over the start-up time. It is the load that replicas which are ready now were ordered for."""
    variance: float = 0.0
    """Mean square of the amount by which the rate exceeded `lagged`."""
    rates: tuple[tuple[float, float], ...] = ()
    demands: tuple[tuple[float, float], ...] = ()
    """Like `rates`, the times and values that can still become the maximum of the stabilization window."""
    slow_samples: int = 0
    efficiency: float = 1.0
    """The fraction of their predicted goodput that the replicas achieve."""

    @classmethod
    def start(cls, now: float, settings: Autoscaling) -> LoadHistory:
        """Return the history of an ensemble whose earlier load is unknown, as after a restart of the operator."""
        return cls(now, now + settings.scale_down_seconds, now, now)

    def hold(self, now: float, settings: Autoscaling) -> LoadHistory:
        """Return the history after a round in which the load of some replicas is unknown."""
        return replace(self, hold_until=now + max(settings.scale_down_seconds, POLL_SECONDS))

    @property
    def demand(self) -> float:
        """The rate to provision for."""
        return self.demands[0][1] / self.efficiency if self.demands else 0.0


def observe(
    history: LoadHistory, sample: LoadSample, options: ScalingOptions, settings: Autoscaling, startup_seconds: float
) -> LoadHistory:
    """Return the history with one more sample.

    A replica that is ordered now serves only after `startup_seconds`. The demand therefore includes the rise that the
    load has recently shown within that time, whether as a trend or as bursts.
    """
    now, rate, window = sample.time, sample.rate, settings.scale_down_seconds
    elapsed = now - history.time if history.rate is not None else math.inf

    def average(mean: float, value: float, seconds: float) -> float:
        return value + (mean - value) * math.exp(-elapsed / seconds)

    rise = max(0.0, rate - history.lagged) if history.rate is not None else 0.0
    variance = average(history.variance, rise**2, _BURST_MEMORY_SECONDS)
    lagged, level = average(history.lagged, rate, startup_seconds), average(history.level, rate, _LEVEL_SECONDS)
    rates = _push_maximum(history.rates, now, rate, window)
    expected = min(lagged + _BURST_SIGMAS * math.sqrt(variance), _MAX_HEADROOM * rates[0][1])
    demand = max(expected, rate + sample.backlog / _DRAIN_SECONDS)

    # Replicas that stay slow at a rate that they should sustain have optimistic profiles, or uneven traffic.
    unsettled_at = history.unsettled_at if options.is_settled else now
    efficiency, capacity = average(history.efficiency, 1.0, _RECOVERY_SECONDS), options.get_capacity(options.scale)
    is_unexplained = sample.is_slow and not options.scale.idle and 0 < demand <= efficiency * capacity
    slow_samples = history.slow_samples + 1 if is_unexplained and now - unsettled_at >= _REBALANCE_SECONDS else 0
    if slow_samples >= _SLOW_SAMPLES:
        efficiency, slow_samples = max(_MIN_EFFICIENCY, _EFFICIENCY_STEP * demand / capacity), 0

    is_busy = settings.idle is None or min(rate, level) > _get_idle_limit(options, settings)
    return LoadHistory(
        time=now,
        hold_until=history.hold_until,
        busy_at=now if is_busy else history.busy_at,
        unsettled_at=unsettled_at,
        rate=rate,
        level=level,
        lagged=lagged,
        variance=variance,
        rates=rates,
        demands=_push_maximum(history.demands, now, demand, window),
        slow_samples=slow_samples,
        efficiency=efficiency,
    )


def _push_maximum(
    peaks: tuple[tuple[float, float], ...], now: float, value: float, window: float
) -> tuple[tuple[float, float], ...]:
    """Advance a sliding maximum, whose first entry is the largest value of the window."""
    return (*(peak for peak in peaks if peak[0] > now - window and peak[1] > value), (now, value))


def _get_idle_limit(options: ScalingOptions, settings: Autoscaling) -> float:
    return min(settings.idle.below_rate, settings.min_replicas * options.idle_rate / 2) if settings.idle else 0.0


def choose_scale(history: LoadHistory, options: ScalingOptions, settings: Autoscaling) -> Scale:
    """Return the desired scale.

    The number of replicas follows the demand. Their size changes only if that serves more of it, or saves enough
    devices to be worth replacing all pods.
    """
    current, demand = options.scale, history.demand
    is_held = history.time < history.hold_until
    if settings.idle is not None and options.idle_devices:
        quiet = history.time - history.busy_at
        is_busy = min(history.rate or 0.0, history.level) > _get_idle_limit(options, settings)
        if not is_busy and (current.idle or (quiet >= settings.idle.after_seconds and not is_held)):
            return Scale(settings.min_replicas, options.idle_devices, idle=True)

    def count_served(scale: Scale) -> float:
        replicas = min(scale.replicas, options.obtainable.get(scale.devices, scale.replicas))
        return min(demand, replicas * options.goodput[scale.devices])

    scales = {
        devices: limit_replicas(Scale(math.ceil(demand / goodput), devices), settings)
        for devices, goodput in options.goodput.items()
    }
    same = None if current.idle else scales.get(current.devices)
    possible = [s for s in scales.values() if options.obtainable.get(s.devices, MAX_REPLICAS) >= settings.min_replicas]
    most = max(map(count_served, possible), default=0.0)
    best = _choose_smallest([s for s in possible if count_served(s) >= most] or list(scales.values()))
    if same is None:
        return best
    if is_held:
        same = replace(same, replicas=max(same.replicas, current.replicas))
    if best.devices == same.devices or best not in possible:
        return same
    if count_served(same) * _SIZE_TOLERANCE < most:
        return best
    saving = 1 - _count_devices(best) / _count_devices(same)
    is_due = (
        options.is_settled
        and (history.time - history.unsettled_at) * saving >= _RESIZE_SAVING * _RESIZE_PAYBACK_SECONDS
    )
    is_growing = same.replicas >= 2 * current.replicas  # most pods are new anyway
    return best if saving >= _RESIZE_SAVING and (is_growing or (is_due and not is_held)) else same


def limit_replicas(scale: Scale, settings: Autoscaling) -> Scale:
    """Return the scale with its number of replicas within the limits of the spec."""
    most = min(MAX_REPLICAS, settings.max_devices // scale.devices)
    return replace(scale, replicas=max(settings.min_replicas, min(scale.replicas, most)))


def list_replica_sizes(limit: int) -> list[int]:
    """Return the numbers of devices per replica that are worth solving: 1, 2, 3, 4, 6, 8, 12, ... and `limit`."""
    powers = [2**exponent for exponent in range(limit.bit_length())]
    return sorted({min(size, limit) for power in powers for size in (power, power * 3 // 2, limit)})


def estimate_gpus(plan: Plan, rate: float) -> int:
    """Estimate how many GPUs like those of a plan hold its members, and serve `rate` at half of their throughput."""
    gpus = [device for device in plan.devices if device.kind is DeviceKind.GPU]
    if not gpus:
        return 0
    profiles = (member.profiles.get(gpus[0].type) for member in plan.problem.members)
    free: list[int] = []
    for size in sorted((min(p.memory_bytes for p in one.points) for one in profiles if one), reverse=True):
        if not free or max(free) < size:
            free.append(gpus[0].memory_bytes)
        free[free.index(max(free))] -= size
    return max(1, len(free), math.ceil(2 * rate / plan.rate * len(gpus)))


def _count_devices(scale: Scale) -> int:
    return scale.replicas * scale.devices


def _choose_smallest(scales: list[Scale]) -> Scale:
    """Return the scale with the smallest replicas among those that need about the fewest devices."""
    fewest = min(map(_count_devices, scales))
    return min((s for s in scales if _count_devices(s) <= _SIZE_TOLERANCE * fewest), key=lambda s: s.devices)
