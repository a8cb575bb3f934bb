"""Looking up, merging and completing profile tables."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.manifest import load_profiles
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileRequest, build_table, merge_profiles, parse_model_profiles
from ensemble_runtime.migrations.profiles import list_stored_device_types

A, B = "a" * 64, "b" * 64

points = st.builds(
    Point, st.integers(1, 16), st.floats(1e-6, 0.019, allow_nan=False), st.integers(0, 2**40)
)  # fmt: skip
profiles = st.builds(
    Profile,
    st.sampled_from([A, B]),
    st.sampled_from(["cpu-1", "A100"]),
    st.sampled_from(["FP32", "FP16"]),
    st.lists(points, min_size=1, max_size=4, unique_by=lambda p: p.batch_size).map(lambda p: tuple(sorted(p))),
)
wants = st.builds(
    ProfileRequest,
    st.sampled_from([A, B]),
    st.sampled_from(["cpu-1", "A100"]),
    st.just("FP32"),
    st.lists(st.integers(1, 16), min_size=1, max_size=4).map(tuple),
)


@given(st.sampled_from(["NVIDIA-A100-SXM4-40GB", "NVIDIA-A100-80GB-PCIe-MIG-1g.10gb", "cpu-16", "sim-1000"]))
def test_most_device_types_have_no_legacy_name(device_type: str) -> None:
    assert list_stored_device_types(device_type) == (device_type,)


def test_a_written_profile_is_found_under_the_present_name_of_its_device_type() -> None:
    """A DRA driver reported `1g.10gb+me`, whose plus sign became a hyphen."""
    known = build_table([Profile(A, "H100-MIG-1g.10gb-me", "FP32", (Point(1, 0.5, 1),))])
    assert known.get(A, "H100-MIG-1g.10gbme", "FP32") is not None
    assert known.get(A, "H100-MIG-1g.10gb", "FP32") is None


def test_documents_become_points_in_bytes() -> None:
    text = f"""
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {{name: p}}
spec:
  model: {{sha256: {A}}}
  deviceType: A100
  points:
  - {{batchSize: 8, seconds: 0.004, memoryMib: 1.5}}
  - {{batchSize: 1, seconds: 0.002, memoryMib: 1}}
  interference: [{{sha256: {B}, factor: 0.9}}]
"""
    known = parse_model_profiles(load_profiles(text))
    profile = known.get(A, "A100", "FP32")
    assert profile is not None
    assert profile.points == (Point(1, 0.002, 2**20), Point(8, 0.004, 3 * 2**19))
    assert known.get(A, "A100", "FP16") is None
    assert known.interference == {("A100", A, B): 0.9}


def test_merge_prefers_points_of_other_table() -> None:
    old = Profile(A, "cpu-1", "FP32", (Point(1, 1.0, 10), Point(2, 2.0, 20)))
    new = Profile(A, "cpu-1", "FP32", (Point(2, 5.0, 50),))
    assert build_table([old]).merge(build_table([new])).get(A, "cpu-1", "FP32") == merge_profiles(old, new)
    assert merge_profiles(old, new).points == (Point(1, 1.0, 10), Point(2, 5.0, 50))


def test_partial_profile_lacks_only_remaining_sizes() -> None:
    known = build_table([Profile(A, "cpu-1", "FP32", (Point(1, 0.3, 10), Point(4, 0.4, 20)))])
    asked = [
        ProfileRequest(A, "cpu-1", "FP32", (1, 2, 4, 8)),
        ProfileRequest(B, "cpu-1", "FP32", (1,)),
        ProfileRequest(A, "cpu-1", "FP32", (16,)),
    ]
    assert known.missing(asked) == (
        ProfileRequest(A, "cpu-1", "FP32", (2, 8, 16)),
        ProfileRequest(B, "cpu-1", "FP32", (1,)),
    )


def test_sizes_above_slow_batch_are_required_only_without_smaller_one() -> None:
    known = build_table([Profile(A, "cpu-1", "FP32", (Point(1, 0.2, 10), Point(4, 0.7, 20)))])

    def missing(*sizes: int) -> list[tuple[int, ...]]:
        return [want.batch_sizes for want in known.missing([ProfileRequest(A, "cpu-1", "FP32", sizes)])]

    assert missing(1, 2, 4, 8, 16) == [(2,)]
    assert missing(1, 4, 8) == missing(4, 8) == []
    assert missing(8, 16) == [(8,)]


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        pytest.param((0.03, 0.061, 0.118), [], id="flat"),
        pytest.param((0.03, 0.05, 0.09), [(8, 16)], id="falling"),
        pytest.param((0.03, 0.09, 0.12), [(8, 16)], id="noisy"),
        pytest.param((0.001, 0.002, 0.004), [(8, 16)], id="flat but short"),
    ],
)
def test_sizes_above_a_flat_cost_per_row_are_not_required(seconds: tuple[float, ...], expected: list[object]) -> None:
    known = build_table([Profile(A, "cpu-1", "FP32", tuple(Point(2**i, s, 1) for i, s in enumerate(seconds)))])
    missing = known.missing([ProfileRequest(A, "cpu-1", "FP32", (1, 2, 4, 8, 16))])
    assert [want.batch_sizes for want in missing] == expected


@settings(deadline=None)
@given(st.lists(profiles, max_size=6), st.lists(wants, max_size=4))
def test_missing_equals_requested_minus_known(known: list[Profile], asked: list[ProfileRequest]) -> None:
    all_known = build_table(known)
    missing = {(w.digest, w.device_type, w.precision, size) for w in all_known.missing(asked) for size in w.batch_sizes}
    wanted = {(w.digest, w.device_type, w.precision, size) for w in asked for size in w.batch_sizes}
    there = {(p.digest, p.device_type, p.precision, point.batch_size) for p in known for point in p.points}
    assert missing == wanted - there


@settings(deadline=None)
@given(profiles, profiles)
def test_joining_keeps_every_batch_size_once_and_in_order(one: Profile, other: Profile) -> None:
    sizes = [point.batch_size for point in merge_profiles(one, other).points]
    assert sizes == sorted({point.batch_size for point in (*one.points, *other.points)})
