"""GPUs that a device plugin offers."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.inventory.gpu_labels import assign_slot_names, get_resource_name, offer_labelled_gpus
from ensemble_operator.inventory.node import parse_node

MIB = 2**20
RESERVE = 600 * MIB

MIXED = {
    "nvidia.com/gpu.product": "NVIDIA-A100-SXM4-40GB",
    "nvidia.com/gpu.memory": "40960",
    "nvidia.com/mig.strategy": "mixed",
    "nvidia.com/mig-1g.5gb.memory": "4864",
    "nvidia.com/mig-3g.20gb.product": "NVIDIA-A100-SXM4-40GB-MIG-3g.20gb",
    "nvidia.com/mig-3g.20gb.memory": "20096",
}


def test_free_gpus_are_allocatable_minus_foreign_requests(bodies: Any) -> None:
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=4)), {"nvidia.com/gpu": 1}, (), RESERVE)
    assert [d.name for d in offer.devices] == ["gpu0", "gpu1", "gpu2"]
    device = offer.devices[0]
    assert (device.type, device.memory_bytes) == ("NVIDIA-A100-SXM4-40GB", 40360 * MIB)
    assert (device.uuid, device.source, offer.notes) == (None, "Labels", ())


def test_held_gpu_keeps_its_name(bodies: Any) -> None:
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=4)), {"nvidia.com/gpu": 2}, {"gpu3", "cpu0"}, RESERVE)
    assert [d.name for d in offer.devices] == ["gpu0", "gpu3"]


def test_unallocatable_gpu_is_removed_even_if_held(bodies: Any) -> None:
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=1)), {}, {"gpu0", "gpu1"}, RESERVE)
    assert [d.name for d in offer.devices] == ["gpu0"]


def test_name_of_unhealthy_gpu_is_not_reused(bodies: Any) -> None:
    node = parse_node(bodies.node(gpus=2))
    assert [d.name for d in offer_labelled_gpus(node, {}, {"gpu1"}, RESERVE, {"gpu0"}).devices] == ["gpu1", "gpu2"]


def test_mig_single_strategy_offers_instances_as_gpus(bodies: Any) -> None:
    labels = {
        "nvidia.com/gpu.product": "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb",
        "nvidia.com/gpu.memory": "4864",
        "nvidia.com/mig.strategy": "single",
    }
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=7, labels=labels)), {}, (), RESERVE)
    assert len(offer.devices) == 7
    assert offer.devices[0].type == "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb"
    assert get_resource_name(offer.devices[0]) == "nvidia.com/gpu"


def test_mig_mixed_offers_each_profile_under_its_own_resource(bodies: Any) -> None:
    body = bodies.node(gpus=1, labels=MIXED, allocatable={"nvidia.com/mig-1g.5gb": "2", "nvidia.com/mig-3g.20gb": "1"})
    offer = offer_labelled_gpus(parse_node(body), {"nvidia.com/mig-1g.5gb": 1}, {"mig-1g-5gb-1"}, RESERVE)
    assert {(d.name, d.type, get_resource_name(d)) for d in offer.devices} == {
        ("gpu0", "NVIDIA-A100-SXM4-40GB", "nvidia.com/gpu"),
        ("mig-1g-5gb-1", "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb", "nvidia.com/mig-1g.5gb"),
        ("mig-3g-20gb-0", "NVIDIA-A100-SXM4-40GB-MIG-3g.20gb", "nvidia.com/mig-3g.20gb"),
    }


@pytest.mark.parametrize(
    "labels",
    [
        {"nvidia.com/gpu.sharing-strategy": "time-slicing", "nvidia.com/gpu.replicas": "2"},
        {"nvidia.com/gpu.count": "1"},  # more GPUs are allocatable than exist, whatever the other labels say
        {"nvidia.com/gpu.sharing-strategy": "", "cloud.google.com/gke-gpu-sharing-strategy": "time-sharing"},
        {"nvidia.com/gpu.sharing-strategy": "mps", "nvidia.com/gpu.replicas": "2"},
        {"nvidia.com/gpu.product": "Tesla-T4-SHARED"},
        {"nvidia.com/gpu.sharing-strategy": "none", "nvidia.com/gpu.replicas": "3"},
    ],
)
def test_shared_gpus_are_omitted_with_note(bodies: Any, labels: dict[str, str]) -> None:
    known = {"nvidia.com/gpu.product": "Tesla-T4", "nvidia.com/gpu.memory": "15360"} | labels
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=4, labels=known)), {}, (), RESERVE)
    assert offer.devices == ()
    assert "shared" in offer.notes[0]


def test_renamed_shared_gpus_are_omitted(bodies: Any) -> None:
    body = bodies.node(gpus=0, allocatable={"nvidia.com/gpu.shared": "8"})
    offer = offer_labelled_gpus(parse_node(body), {}, (), RESERVE)
    assert offer.devices == ()
    assert offer.notes[0].startswith("nvidia.com/gpu.shared: shared")


@pytest.mark.parametrize(
    ("labels", "word"),
    [
        ({}, "feature discovery"),
        ({"nvidia.com/gpu.product": "X"}, "feature discovery"),
        ({"nvidia.com/gpu.product": "X", "nvidia.com/gpu.memory": "512"}, "reserve"),
    ],
)
def test_unlabelled_gpus_are_omitted_with_note(bodies: Any, labels: dict[str, str], word: str) -> None:
    offer = offer_labelled_gpus(parse_node(bodies.node(gpus=1, labels=labels)), {}, (), RESERVE)
    assert offer.devices == ()
    assert word in offer.notes[0]


@given(st.integers(0, 16), st.sets(st.integers(0, 30), max_size=16))
def test_slot_names_match_count_and_prefer_held_ones(count: int, held: set[int]) -> None:
    got = assign_slot_names("gpu", count, {f"gpu{i}" for i in held})
    assert len(got) == len(set(got)) == count
    kept = [f"gpu{i}" for i in sorted(held)]
    assert set(kept[:count]) <= set(got)


@pytest.mark.parametrize("labels", [{"product": "NVIDIA-H100-MIG-1g.10gbme"}, {}], ids=["told", "not told"])
def test_mig_profile_with_attribute_maps_to_plugin_resource(bodies: Any, labels: Any) -> None:
    """The plus sign of 1g.10gb+me is invalid in labels and in resource names."""
    resource = "nvidia.com/mig-1g.10gb.me"
    told = {f"{resource}.{name}": value for name, value in {"memory": "9856", **labels}.items()}
    body = bodies.node(gpus=0, labels={"nvidia.com/gpu.product": "NVIDIA-H100", **told}, allocatable={resource: "1"})
    (device,) = offer_labelled_gpus(parse_node(body), {}, (), RESERVE).devices
    assert device.type == "NVIDIA-H100-MIG-1g.10gbme"
    assert get_resource_name(device) == resource
