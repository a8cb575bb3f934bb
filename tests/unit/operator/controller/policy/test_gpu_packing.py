"""Properties of the packing function, and its latency model against simulated GPUs."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.controller.policy.gpu_sharing import GROWTH, MAX_GPU_TIME, MAX_SHARES, Load, SharedGpu, rank_gpus

GIB = 2**30
LOADS = st.builds(
    Load,
    st.integers(GIB // 2, 24 * GIB),
    st.floats(1e-4, 0.5),
    st.floats(0.01, 200),
    st.none() | st.floats(1e-3, 10),
)


def pack(loads: list[Load], count: int) -> list[SharedGpu]:
    gpus = [SharedGpu(40 * GIB)] * count
    for load in loads:
        for best in rank_gpus({i: (gpu, load) for i, gpu in enumerate(gpus)})[:1]:
            gpus[best] = gpus[best].with_load(load)
    return gpus


@settings(max_examples=150, deadline=None)
@given(st.lists(LOADS, max_size=30))
def test_packing_never_overcommits_and_opens_a_gpu_only_if_needed(loads):
    gpus = pack(loads, 4)
    for i, gpu in enumerate(gpus):
        assert sum(load.memory_bytes for load in gpu.loads) <= 40 * GIB
        assert GROWTH * sum(load.rate * load.seconds for load in gpu.loads) <= MAX_GPU_TIME + 1e-9
        assert all(load.p99_seconds is None or load.seconds < load.p99_seconds for load in gpu.loads)
        assert not gpu.loads or not rank_gpus({j: (earlier, gpu.loads[0]) for j, earlier in enumerate(gpus[:i])})


@settings(max_examples=150, deadline=None)
@given(st.lists(LOADS, min_size=1, max_size=12), st.data())
def test_less_load_or_another_order_keeps_a_gpu_feasible(loads, data):
    (gpu,) = pack(loads, 1)
    shuffled = tuple(data.draw(st.permutations(gpu.loads)))
    slower = tuple(replace(load, rate=load.rate / 2) for load in shuffled)
    assert all(replace(gpu, loads=fewer).has_time() for fewer in (shuffled, shuffled[1:], slower))


def test_fullest_gpu_is_preferred_and_an_empty_one_is_last():
    small = Load(GIB, 0.001, 1)
    gpus = {"empty": SharedGpu(2 * GIB), "one": SharedGpu(40 * GIB, (small,)), "two": SharedGpu(40 * GIB, (small,) * 2)}
    assert rank_gpus({name: (gpu, small) for name, gpu in gpus.items()}) == ["two", "one", "empty"]


@pytest.mark.parametrize(
    ("gpu", "load"),
    [
        (SharedGpu(40 * GIB, (Load(39 * GIB + 1, 0.001, 1),)), Load(GIB, 0.001, 1)),
        (SharedGpu(40 * GIB, (Load(GIB, 0.01, 40),)), Load(GIB, 0.01, 40)),
        (SharedGpu(40 * GIB, (Load(GIB, 0.002, 5, 0.05),)), Load(GIB, 0.2, 1)),
        (SharedGpu(400 * GIB, (Load(GIB, 0.001, 1),) * MAX_SHARES), Load(GIB, 0.001, 1)),
        (SharedGpu(40 * GIB, (Load(GIB, 0.001, 1),) * 2, max_shares=2), Load(GIB, 0.001, 1)),
    ],
    ids=["memory", "time", "neighbour's latency", "claim", "slots"],
)
def test_each_limit_rejects_a_load_that_fits_alone(gpu, load):
    assert rank_gpus({"used": (gpu, load), "empty": (replace(gpu, loads=()), load)}) == ["empty"]


def test_parts_of_a_partitioned_gpu_do_not_compete():
    busy = Load(9 * GIB, 0.01, 60)
    gpu = SharedGpu(10 * GIB, (busy,) * 3, max_shares=4, partitioned=True)
    assert rank_gpus({"fits": (gpu, busy), "too large": (gpu, replace(busy, memory_bytes=11 * GIB))}) == ["fits"]


def simulate(loads: tuple[Load, ...], quantum: float | None, random: np.random.Generator) -> list[list[float]]:
    """Return each replica's latencies, with time slices of `quantum` seconds, or with None in order of arrival."""
    rates, count = np.array([load.rate for load in loads]), 20_000
    times = np.cumsum(random.exponential(1 / rates.sum(), count)).tolist()
    arrivals = deque(zip(times, random.choice(len(loads), count, p=rates / rates.sum()).tolist(), strict=True))
    queues, latencies, now = [deque() for _ in loads], [[] for _ in loads], 0.0
    while arrivals or any(queues):
        now = now if any(queues) else max(now, arrivals[0][0])
        for queue in queues:
            while arrivals and arrivals[0][0] <= now:
                arrived, owner = arrivals.popleft()
                queues[owner if quantum else 0].append([arrived, owner, loads[owner].seconds])
            left = quantum or np.inf
            while queue and left > 0:
                step = min(left, queue[0][2])
                now, left, queue[0][2] = now + step, left - step, queue[0][2] - step
                if queue[0][2] <= 0:
                    arrived, owner, _ = queue.popleft()
                    latencies[owner].append(now - arrived)
    return latencies


@pytest.mark.parametrize("quantum", [None, 0.002], ids=["in order", "time-sliced"])
@pytest.mark.parametrize("seed", range(4))
def test_full_gpu_keeps_every_target_in_simulation(seed, quantum):
    random = np.random.default_rng(seed)
    sizes = np.exp(random.uniform(np.log(0.001), np.log(0.02), 8))
    (gpu,) = pack([Load(GIB, s, random.uniform(4, 12), random.uniform(0.04, 0.15)) for s in sizes.tolist()], 1)
    growth = max(g for g in np.arange(1, 20, 0.01).tolist() if gpu.has_time(g))
    loads = tuple(replace(load, rate=load.rate * growth) for load in gpu.loads)

    latencies = simulate(loads, quantum, random)

    used = [np.quantile(own, 0.99) / load.p99_seconds for own, load in zip(latencies, loads, strict=True)]
    assert len(loads) > 2 and 0.2 < max(used) <= 1
