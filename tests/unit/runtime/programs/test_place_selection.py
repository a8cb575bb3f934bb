"""A call runs in the faster place, and the samples in both places cost a small share of the time."""

import random
from collections import Counter

import pytest

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.programs.calls.place_selection import MethodPlaces, PlaceSelection
from ensemble_runtime.programs.transforms.worker_interface import CallSample, Place


def count_places(selection, own_seconds, member_seconds, calls):
    places = Counter()
    for _ in range(calls):
        place = selection.choose()
        places[place] += 1
        if place is Place.BOTH:
            selection.record(own_seconds, member_seconds)
    return places


@pytest.mark.parametrize(
    ("member_seconds", "place"),
    [(0.001, Place.MEMBER), (0.0099, Place.OWN_METHOD), (0.02, Place.OWN_METHOD), (None, Place.OWN_METHOD)],
)
def test_member_computes_only_if_it_is_clearly_faster(member_seconds, place):
    assert set(count_places(PlaceSelection(), 0.01, member_seconds, 50)) == {Place.BOTH, place}


def test_member_whose_first_three_calls_are_slow_serves_from_the_fifth():
    selection = PlaceSelection()
    for member_seconds in (0.002, 0.002, 0.002, 0.0002):
        assert selection.choose() is Place.BOTH
        selection.record(0.001, member_seconds)

    assert selection.choose() is Place.MEMBER


def test_one_disturbed_trial_does_not_decide():
    selection = PlaceSelection()
    for member_seconds in (0.001, 0.001, 1.0):
        assert selection.choose() is Place.BOTH
        selection.record(0.01, member_seconds)
    assert selection.choose() is Place.MEMBER


def test_choice_follows_a_lasting_change():
    selection = PlaceSelection()
    count_places(selection, 0.01, 0.005, 100)
    count_places(selection, 0.01, 0.02, 1000)
    assert Place.MEMBER not in count_places(selection, 0.01, 0.02, 1000)


@pytest.mark.parametrize(("first", "last"), [(Place.MEMBER, Place.OWN_METHOD), (Place.OWN_METHOD, Place.MEMBER)])
def test_short_call_leaves_a_place_that_is_faster_only_than_the_cold_other_one(first, last):
    selection = PlaceSelection()
    seconds = {first: 1e-4, last: 3e-4}
    count_places(selection, seconds[Place.OWN_METHOD], seconds[Place.MEMBER], 6)

    places = []
    for _ in range(2000):
        is_warm = places[-1:] in ([Place.BOTH], [last])
        places.append(selection.choose())
        if places[-1] is Place.BOTH:
            seconds[last] = 5e-5 if is_warm else 3e-4
            selection.record(seconds[Place.OWN_METHOD], seconds[Place.MEMBER])
    assert places[0] is first
    assert first not in places[1000:]


def test_samples_never_end_and_add_little_to_the_faster_place():
    generator = random.Random(0)
    for _ in range(20):
        own_seconds, member_seconds = (10 ** generator.uniform(-3, -1.7) for _ in range(2))
        selection = PlaceSelection()
        count_places(selection, own_seconds, member_seconds, 6)
        places = count_places(selection, own_seconds, member_seconds, 10_000)
        added_seconds = places[Place.BOTH] * max(own_seconds, member_seconds)
        assert 0 < added_seconds < 0.011 * 10_000 * min(own_seconds, member_seconds)


def count_method_places(places, member_seconds_by_size, calls):
    counts = Counter()
    for _ in range(calls):
        for size, member_seconds in member_seconds_by_size.items():
            place, _ = places.choose(size)
            counts[place] += 1
            if place is Place.BOTH:
                obstacle = CallOutcome.DOMAIN if member_seconds is None else None
                places.record(CallSample("member", size, 0.01, member_seconds, obstacle=obstacle))
    return counts


@pytest.mark.parametrize(
    ("member_seconds_by_size", "steps_aside"),
    [({1: 0.02, 5: 0.03}, True), ({1: 0.02, 5: 0.001}, False), ({1: None}, False)],
    ids=["always slower", "faster for large calls", "outside its domain"],
)
def test_plain_method_returns_only_where_no_size_gains(member_seconds_by_size, steps_aside):
    counts = count_method_places(MethodPlaces(), member_seconds_by_size, 200)

    assert (Place.PLAIN_METHOD in counts) == steps_aside


def test_member_that_becomes_faster_ends_the_plain_method():
    places = MethodPlaces()
    count_method_places(places, {1: 0.02}, 100)
    count_method_places(places, {1: 0.001}, 500)

    assert set(count_method_places(places, {1: 0.001}, 100)) <= {Place.MEMBER, Place.BOTH}
