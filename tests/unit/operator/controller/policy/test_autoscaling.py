"""The autoscaling policy."""

from dataclasses import replace

import numpy as np
import pytest

from ensemble_operator.api.autoscaling import Autoscaling, Idle, Scale
from ensemble_operator.controller.policy.autoscaling import (
    LoadHistory,
    LoadSample,
    ScalingOptions,
    choose_scale,
    limit_to_gateways,
    list_replica_sizes,
    observe,
)

SETTINGS = Autoscaling(max_devices=16, scale_down_seconds=60)
ONE_SIZE = ScalingOptions(Scale(1, 1), {1: 100.0})
TWO_SIZES = ScalingOptions(Scale(1, 1), {1: 40.0, 4: 400.0})


def replay(rates, options=ONE_SIZE, settings=SETTINGS, startup=30.0, **sample):
    """Return the scale after each sample, with replicas that are ready at once."""
    history, scales = LoadHistory.start(0.0, settings), []
    for step, rate in enumerate(rates, 1):
        history = observe(history, LoadSample(5.0 * step, rate, **sample), options, settings, startup)
        scales.append(choose_scale(history, limit_to_gateways(options, history), settings))
        options = replace(options, scale=scales[-1], is_settled=scales[-1] == options.scale)
    return scales


@pytest.mark.parametrize("seed", range(20))
def test_capacity_covers_the_peak_of_the_window_within_the_limits(seed):
    random = np.random.default_rng(seed)
    settings = Autoscaling(min_replicas=int(random.integers(1, 3)), max_devices=64, scale_down_seconds=60)
    rates = np.repeat(random.uniform(0, 1000, 30) * random.integers(0, 2, 30), random.integers(1, 30, 30))
    options = replace(TWO_SIZES, scale=Scale(settings.min_replicas, 1))

    for step, scale in enumerate(replay(rates, options, settings)):
        assert options.get_capacity(scale) >= rates[max(0, step - 11) : step + 1].max()
        assert scale.replicas >= settings.min_replicas and scale.replicas * scale.devices <= 64


def test_constant_load_gets_no_headroom_and_no_changes():
    assert set(replay([290] * 200)) == {Scale(3, 1)}


def test_longer_startup_orders_replicas_earlier_on_a_ramp():
    ramp = np.linspace(0, 1195, 240)  # one row/s more each second

    assert [replay(ramp, startup=seconds)[-1].replicas for seconds in (1, 150)] == [12, 13]


def test_bursts_leave_headroom_above_a_later_steady_load():
    assert replay([100, 100, 100, 100, 600] * 20 + [290] * 20)[-1].replicas > 3


def test_backlog_adds_capacity_to_drain_it():
    assert replay([90], backlog=3000.0)[-1].replicas == 2


def test_slow_replicas_are_added_to_but_not_without_limit():
    counts = [scale.replicas for scale in replay([90] * 400, is_slow=True)]

    assert counts[0] == 1 and counts[-1] == max(counts) == 4


def test_busy_gateways_get_more_replicas_and_not_larger_ones():
    assert replay([300] * 20, TWO_SIZES, gateway_load=0.5)[-1] == Scale(1, 4)
    assert replay([300] * 20, TWO_SIZES, gateway_load=6.0)[-1] == Scale(9, 1)


def test_gateway_time_per_row_of_a_falling_load_adds_no_replica():
    assert set(replay([90] * 5 + [1] * 20, gateway_load=1.0)) == {Scale(2, 1)}
    assert set(replay([0] * 5, gateway_load=1.0)) == {Scale(1, 1)}


def test_size_follows_the_load_only_if_the_devices_are_obtainable():
    assert replay([10] * 20 + [700] * 5, TWO_SIZES)[-1].devices == 4
    assert replay([700] * 5 + [10] * 200, TWO_SIZES)[-1] == Scale(1, 1)
    assert replay([700] * 5, replace(TWO_SIZES, obtainable={1: 3, 4: 0}))[-1].devices == 1


def test_single_requests_do_not_wake_an_idle_ensemble():
    settings = SETTINGS.model_copy(update={"idle": Idle(after_seconds=60)})
    options = replace(ONE_SIZE, idle_devices=1, idle_rate=20.0)
    scales = replay([0] * 20 + [3, 0, 0, 50], options, settings)

    assert [scale.idle for scale in scales] == [False] * 11 + [True] * 12 + [False]


def test_replica_sizes_grow_geometrically_up_to_the_limit():
    assert (list_replica_sizes(1), list_replica_sizes(10)) == ([1], [1, 2, 3, 4, 6, 8, 10])
