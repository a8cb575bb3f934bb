"""The autoscaling policy: from load samples to the size and the number of replicas.

`observe` folds a sample into a `LoadHistory`, and `choose_scale` maps that history to a `Scale`. Both are pure, so the
operator and `benchmarks/cluster/autoscale.py` run the same code. Rates are in rows per second, and times in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ensemble_operator.api.autoscaling import MAX_REPLICAS, Autoscaling, Scale
from ensemble_operator.planner import Plan
from ensemble_runtime.config import DeviceKind

POLL_SECONDS = 5.0
_LEVEL_SECONDS = 60.0
_BURST_MEMORY_SECONDS = 900.0
_TREND_STARTUPS = 5
"""The trend is averaged over this many start-up times, so that a single burst is not extrapolated."""
_MAX_HEADROOM = 1.5
"""Limit of the provisioned rate as a multiple of the recent peak. One step in the load is not yet burstiness."""
_DRAIN_SECONDS = 30.0
"""Time in which the added capacity should clear a backlog."""
_SLOW_SAMPLES = 3
_EFFICIENCY_STEP, _MIN_EFFICIENCY, _RECOVERY_SECONDS = 0.85, 0.25, 7200.0
_REBALANCE_SECONDS = 40.0
"""Time after a change until persistent connections have spread over the replicas."""
_SKEWED_SAMPLES = 3
"""The surplus of skewed over even samples from which traffic counts as skewed."""
_MAX_SKEWED_SAMPLES = 5
"""The limit of that surplus. It bridges the samples in which a connection changes its replica."""
_BELOW_CAPACITY = 0.99
_NOISE_SIGMAS = 2.0
_SIZE_WINDOWS = 4
"""The replica size follows the peak demand of this many stabilization windows, because a change replaces all pods."""
_SIZE_LOADS = tuple(0.5 + step / 16 for step in range(13))
"""Multiples of that peak over which sizes are compared, so that no size wins by a lucky rounding."""
_SIZE_TOLERANCE = 1.1
"""Sizes within this factor of the best count as equally efficient."""
_SIZING_LOAD = 0.5
"""Load of the smallest scale at which other sizes are solved. None can win below `1 / max(_SIZE_LOADS)`."""
_GATEWAY_UTILIZATION = 0.7
"""The share of a core that a gateway should use. A saturated one leaves requests in its sockets, where none counts."""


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
    has_all_sizes: bool = True
    """If false, `goodput` has only the smallest size and the running ones."""
    placed: int = 0
    """The number of replicas that have devices."""
    declined_goodput: float | None = None
    """The rate of a replica on the free devices, if the others wait because that would lower the capacity."""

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
    noise: float = 0.0
    """The standard deviation of `rate` under Poisson arrivals. The goodput already allows for that much variation."""
    gateway_load: float = 0.0
    """The cores that a replica uses for each of its gateways, summed over the replicas that report them."""
    reached_replicas: int | None = None
    """If the traffic is skewed, the replicas that get a large share. One of them is slow, beside others that idle."""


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
    trend: float = 0.0
    """Mean of the amount by which the rate exceeded `lagged`. On a ramp, it is the rise within one start-up."""
    variance: float = 0.0
    """Mean square of that amount, where it is positive and more than noise."""
    rates: tuple[tuple[float, float], ...] = ()
    demands: tuple[tuple[float, float], ...] = ()
    """Like `rates`, the times and values that can still become the maximum of the stabilization window."""
    peaks: tuple[tuple[float, float], ...] = ()
    """The same for the longer window of the replica size."""
    slow_samples: int = 0
    efficiency: float = 1.0
    """The fraction of their predicted goodput that the replicas achieve."""
    gateway_loads: tuple[tuple[float, float], ...] = ()
    """Like `rates`, for `LoadSample.gateway_load`."""
    skewed_samples: int = 0
    reached_replicas: int = 0
    """That of the last skewed sample."""

    @classmethod
    def start(cls, now: float, settings: Autoscaling) -> LoadHistory:
        """Return the history of an ensemble whose earlier load is unknown, as after a restart of the operator."""
        return cls(now, now + settings.scale_down_seconds, now, now)

    def hold(self, now: float, settings: Autoscaling) -> LoadHistory:
        """Return the history after a round in which the load of some replicas is unknown."""
        return replace(self, hold_until=now + max(settings.scale_down_seconds, POLL_SECONDS))

    @property
    def is_skewed(self) -> bool:
        """Whether the traffic stays on a few replicas, so that it would not reach another one."""
        return self.skewed_samples >= _SKEWED_SAMPLES

    @property
    def demand(self) -> float:
        """The rate to provision for."""
        return self.demands[0][1] / self.efficiency if self.demands else 0.0

    @property
    def peak_demand(self) -> float:
        """The rate to choose the replica size for."""
        return self.peaks[0][1] / self.efficiency if self.peaks else 0.0

    @property
    def gateway_replicas(self) -> float:
        """The replicas that the gateways' CPU time needs, whatever their number of devices."""
        return self.gateway_loads[0][1] / _GATEWAY_UTILIZATION if self.gateway_loads else 0.0


def observe(
    history: LoadHistory, sample: LoadSample, options: ScalingOptions, settings: Autoscaling, startup_seconds: float
) -> LoadHistory:
    """Return the history with one more sample.

    A replica that is ordered now serves only after `startup_seconds`. The demand therefore includes the rise that the
    load has recently shown within that time, whether as a trend or as bursts.
    """
    unsettled_at = history.unsettled_at if options.is_settled else sample.time
    has_rebalanced = sample.time - unsettled_at >= _REBALANCE_SECONDS
    if has_rebalanced:
        history = _observe_skew(history, sample)
    useful_demand = _compute_useful_demand(history, options)

    now, rate, window = sample.time, min(sample.rate, useful_demand), settings.scale_down_seconds
    elapsed = now - history.time if history.rate is not None else math.inf

    def average(mean: float, value: float, seconds: float) -> float:
        return value + (mean - value) * math.exp(-elapsed / seconds)

    certain = rate - _NOISE_SIGMAS * sample.noise
    rise = max(0.0, certain - history.lagged) if history.rate is not None else 0.0
    variance = average(history.variance, rise**2, _BURST_MEMORY_SECONDS)
    lagged, level = average(history.lagged, rate, startup_seconds), average(history.level, rate, _LEVEL_SECONDS)
    trend = average(history.trend, rate - lagged, _TREND_STARTUPS * startup_seconds)
    rates = _push_maximum(history.rates, now, rate, window)
    expected = min(max(level, lagged + math.sqrt(variance)) + max(0.0, trend), _MAX_HEADROOM * rates[0][1])
    demand = min(max(expected, certain + sample.backlog / _DRAIN_SECONDS), useful_demand)

    # Replicas that stay slow at a rate that they should sustain have optimistic profiles, unless traffic is skewed.
    efficiency, capacity = average(history.efficiency, 1.0, _RECOVERY_SECONDS), options.get_capacity(options.scale)
    is_even = sample.reached_replicas is None and not history.is_skewed
    is_unexplained = sample.is_slow and is_even and not options.scale.idle and 0 < demand <= efficiency * capacity
    slow_samples = history.slow_samples + 1 if is_unexplained and has_rebalanced else 0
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
        trend=trend,
        variance=variance,
        rates=rates,
        demands=_push_maximum(history.demands, now, demand, window),
        peaks=_push_maximum(history.peaks, now, demand, _SIZE_WINDOWS * window),
        slow_samples=slow_samples,
        efficiency=efficiency,
        gateway_loads=_push_maximum(history.gateway_loads, now, sample.gateway_load, window),
        skewed_samples=history.skewed_samples,
        reached_replicas=history.reached_replicas,
    )


def _observe_skew(history: LoadHistory, sample: LoadSample) -> LoadHistory:
    if sample.reached_replicas is not None:
        samples = min(history.skewed_samples + 1, _MAX_SKEWED_SAMPLES)
        return replace(history, skewed_samples=samples, reached_replicas=sample.reached_replicas)
    return replace(history, skewed_samples=history.skewed_samples - 1) if history.skewed_samples else history


def _compute_useful_demand(history: LoadHistory, options: ScalingOptions) -> float:
    """Return the highest demand for which replicas would get traffic.

    With a skew, one replica beyond those that it reaches stays. That one shows whether the skew has ended.
    """
    if not history.is_skewed or options.scale.idle:
        return math.inf
    replicas = min(options.scale.replicas, history.reached_replicas + 1)
    capacity = options.get_capacity(replace(options.scale, replicas=replicas))
    return _BELOW_CAPACITY * history.efficiency * capacity or math.inf


def limit_to_gateways(options: ScalingOptions, history: LoadHistory) -> ScalingOptions:
    """Return the options with no goodput above the share of the demand that one replica's gateways can handle.

    The limit comes from the peaks of the window, and not from the latest CPU time per row. That time rises when the
    load falls, because requests no longer share wake-ups.
    """
    if history.gateway_replicas <= 1 or not history.demand:
        return options
    limit = history.demand / history.gateway_replicas
    return replace(options, goodput={devices: min(rate, limit) for devices, rate in options.goodput.items()})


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
    current = options.scale
    is_held = history.time < history.hold_until
    held_replicas = limit_replicas(current, settings).replicas if is_held else 0
    if _should_be_idle(history, options, settings):
        return Scale(settings.min_replicas, options.idle_devices, idle=True)

    size = None if current.idle else current.devices
    if needs_larger_sizes(history, options, settings):
        # Grow at most twofold, because a better size must still find free devices in a few seconds.
        scale = _fit_scale(history.demand, size or min(options.goodput), options, settings)
        max_replicas = 2 * max(current.replicas, settings.min_replicas)
        return replace(scale, replicas=max(held_replicas, min(scale.replicas, max_replicas)))

    served, costs = _compare_sizes(history.peak_demand, size, options, settings)
    max_served = max(served.values())
    best_costs = {devices: costs[devices] for devices in served if served[devices] == max_served}
    max_cost = _SIZE_TOLERANCE * min(best_costs.values())
    if size in served and served[size] * _SIZE_TOLERANCE >= max_served:
        replicas = _fit_scale(history.demand, size, options, settings).replicas
        can_resize = replicas > current.replicas or (options.is_settled and not is_held)
        if costs[size] <= max_cost or not can_resize:
            return replace(current, replicas=max(replicas, held_replicas))
    best_size = _find_smallest_size(best_costs, max_cost)
    return _fit_scale(history.demand, best_size, options, settings)


def include_slow_devices(scale: Scale, demand: float, options: ScalingOptions, settings: Autoscaling) -> Scale:
    """Return a scale with more replicas, if only slow devices are free and enough of them raise the capacity."""
    slow = options.declined_goodput
    if slow is None or scale.devices != options.scale.devices or scale.replicas <= options.placed:
        return scale
    replicas = min(math.ceil(demand / slow), options.obtainable.get(scale.devices, MAX_REPLICAS))
    larger = limit_replicas(replace(scale, replicas=max(replicas, scale.replicas)), settings)
    raises_capacity = larger.replicas * slow > options.get_capacity(replace(scale, replicas=options.placed))
    return larger if raises_capacity else scale


def _should_be_idle(history: LoadHistory, options: ScalingOptions, settings: Autoscaling) -> bool:
    if settings.idle is None or not options.idle_devices:
        return False
    is_busy = min(history.rate or 0.0, history.level) > _get_idle_limit(options, settings)
    if is_busy:
        return False
    is_quiet = history.time - history.busy_at >= settings.idle.after_seconds
    is_held = history.time < history.hold_until
    return options.scale.idle or (is_quiet and not is_held)


def _fit_scale(rate: float, devices: int, options: ScalingOptions, settings: Autoscaling) -> Scale:
    """Return as many replicas of a size as serve the rate, within the limits of the spec."""
    return limit_replicas(Scale(math.ceil(rate / options.goodput[devices]), devices), settings)


def _compare_sizes(
    peak: float, current_size: int | None, options: ScalingOptions, settings: Autoscaling
) -> tuple[dict[int, float], dict[int, int]]:
    """Return, for each obtainable size, how much of the peak it serves and the devices that it needs around it."""
    obtainable = {size: options.obtainable.get(size, MAX_REPLICAS) for size in options.goodput}
    sizes = [size for size in options.goodput if size == current_size or obtainable[size] >= settings.min_replicas]
    served = {}
    costs = {}
    for size in sizes or options.goodput:
        goodput = options.goodput[size]
        replicas = min(_fit_scale(peak, size, options, settings).replicas, obtainable[size])
        served[size] = min(peak, replicas * goodput)
        costs[size] = size * sum(max(settings.min_replicas, math.ceil(load * peak / goodput)) for load in _SIZE_LOADS)
    return served, costs


def _find_smallest_size(costs: Mapping[int, int], max_cost: float) -> int:
    return min(size for size, cost in costs.items() if cost <= max_cost)


def needs_larger_sizes(history: LoadHistory, options: ScalingOptions, settings: Autoscaling) -> bool:
    """Return whether a size that is not solved yet may soon be the best one."""
    smallest = settings.min_replicas * options.goodput[min(options.goodput)]
    return not options.has_all_sizes and history.peak_demand > _SIZING_LOAD * smallest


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
    return max(1, len(free), math.ceil(2 * rate / plan.throughput * len(gpus)))
