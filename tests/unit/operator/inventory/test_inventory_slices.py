"""GPUs that drivers publish as ResourceSlices."""

from __future__ import annotations

from typing import Any

import pytest

from ensemble_operator.inventory.node import GpuOffer
from ensemble_operator.inventory.slices import (
    DRIVERS,
    DriverSchema,
    offer_published_gpus,
    parse_slice,
    parse_taint_rule,
)
from ensemble_operator.inventory.usage import collect_foreign_devices, parse_claim_usage

MIB = 2**20


def offers(slices: list[Any], claims: Any = (), held: dict[str, set[str]] | None = None, **more: Any) -> Any:
    taken = collect_foreign_devices(use for claim in claims if (use := parse_claim_usage(claim)))
    return offer_published_gpus([parse_slice(s) for s in slices], taken, held or {}, 600 * MIB, **more)


def of(found: dict[str, GpuOffer], node: str = "n") -> list[str]:
    return [device.name for device in found[node].devices]


def test_a_device_has_the_drivers_uuid_and_the_labels_type(bodies: Any) -> None:
    (device,) = offers([bodies.slice_([bodies.gpu("gpu-0")])])["n"].devices
    assert (device.name, device.uuid, device.node) == ("gpu-0", "GPU-gpu-0", "n")
    assert (device.type, device.memory_bytes) == ("NVIDIA-A100-SXM4-40GB", (40960 - 600) * MIB)
    assert device.source == "ResourceSlices"


def test_qualified_names_are_the_same_as_plain_ones(bodies: Any) -> None:
    gpu = bodies.gpu("gpu-0")
    gpu["attributes"] = {f"gpu.nvidia.com/{name}": value for name, value in gpu["attributes"].items()}
    assert of(offers([bodies.slice_([gpu])])) == ["gpu-0"]


def test_only_the_highest_generation_counts(bodies: Any) -> None:
    old = bodies.slice_([bodies.gpu("gpu-0"), bodies.gpu("gpu-1")], generation=1)
    new = bodies.slice_([bodies.gpu("gpu-1")], generation=2)
    assert of(offers([old, new])) == of(offers([new, old])) == ["gpu-1"]


def test_incomplete_pool_offers_only_held_devices(bodies: Any) -> None:
    old = bodies.slice_([bodies.gpu("gpu-0"), bodies.gpu("gpu-1")], generation=1)
    part = bodies.slice_([bodies.gpu("gpu-2")], generation=2, of=2)
    assert of(offers([old, part])) == []
    assert of(offers([old, part], held={"n": {"gpu-1", "gpu-2"}})) == ["gpu-1", "gpu-2"]
    assert "1 of 2 slices" in offers([old, part])["n"].notes[0]
    rest = bodies.slice_([bodies.gpu("gpu-3")], generation=2, of=2, part=1)
    assert of(offers([old, part, rest])) == ["gpu-2", "gpu-3"]


def test_foreign_claims_reserve_devices_except_for_admin_access(bodies: Any) -> None:
    slices = [bodies.slice_([bodies.gpu(f"gpu-{i}") for i in range(4)])]
    claims = [bodies.claim(["gpu-0"]), bodies.claim(["gpu-1"], admin=True), bodies.claim(["gpu-2"], ours=True)]
    assert of(offers(slices, claims)) == ["gpu-1", "gpu-2", "gpu-3"]
    assert of(offers(slices, [bodies.claim(["gpu-0"], pool="other")])) == [f"gpu-{i}" for i in range(4)]


def test_taint_blocks_new_cells_and_evicts_only_with_no_execute(bodies: Any) -> None:
    taints = {effect: [{"key": "example.com/service", "effect": effect}] for effect in ("NoSchedule", "NoExecute")}
    slices = [
        bodies.slice_(
            [bodies.gpu("gpu-0", taints=taints["NoSchedule"]), bodies.gpu("gpu-1", taints=taints["NoExecute"])]
        )
    ]
    assert of(offers(slices)) == []
    assert of(offers(slices, held={"n": {"gpu-0", "gpu-1"}})) == ["gpu-0"]


def test_device_tainted_by_driver_is_broken_and_vacated(bodies: Any) -> None:
    """NVIDIA's driver evicts no pod. It marks a lost GPU only with NoSchedule."""
    lost = [{"key": "gpu.nvidia.com/gpu-lost", "effect": "NoSchedule", "timeAdded": "2026-01-01T00:00:00Z"}]
    warned = [{"key": "gpu.nvidia.com/xid", "value": "43", "effect": "None"}]
    slices = [bodies.slice_([bodies.gpu("gpu-0", taints=lost), bodies.gpu("gpu-1", taints=warned)])]
    (offer,) = offers(slices, held={"n": {"gpu-0", "gpu-1"}}).values()
    assert [device.name for device in offer.devices] == ["gpu-1"] and offer.barred == {"gpu-0"}
    assert "gpu-0: broken" in offer.notes[0]


@pytest.mark.parametrize(
    ("selector", "left"),
    [
        ({"driver": "gpu.nvidia.com", "pool": "n", "device": "gpu-0"}, ["gpu-1"]),
        ({"driver": "gpu.nvidia.com", "pool": "other"}, ["gpu-0", "gpu-1"]),
        ({"driver": "gpu.example.com"}, ["gpu-0", "gpu-1"]),
        ({"driver": "gpu.nvidia.com"}, []),
        ({}, []),
        (None, ["gpu-0", "gpu-1"]),
    ],
)
def test_a_device_taint_rule_evicts_and_keeps_new_pods_off(
    bodies: Any, selector: dict[str, str] | None, left: list[str]
) -> None:
    taint = {"key": "example.com/broken", "effect": "NoExecute"}
    spec = {"taint": taint} | ({"deviceSelector": selector} if selector is not None else {})
    rule = parse_taint_rule({"metadata": {"name": "r"}, "spec": spec})
    slices = [bodies.slice_([bodies.gpu("gpu-0"), bodies.gpu("gpu-1")])]
    assert of(offers(slices, held={"n": {"gpu-0", "gpu-1"}}, rules=[rule] if rule else [])) == left


def test_existing_mig_instances_are_separate_devices(bodies: Any) -> None:
    mig = {"type": {"string": "mig"}, "profile": {"string": "1g.5gb"}}
    (device,) = offers([bodies.slice_([bodies.gpu("gpu-0-mig-1g5gb-19-0", attributes=mig)])])["n"].devices
    assert device.type == "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb"


def test_on_demand_partitions_and_partly_allocated_gpus_are_omitted(bodies: Any) -> None:
    mig = {"type": {"string": "mig"}, "profile": {"string": "1g.5gb"}}

    def counters(index: int) -> list[dict[str, str]]:
        return [{"counterSet": f"gpu-{index}-counters"}]

    slices = [
        bodies.slice_(
            [
                bodies.gpu("gpu-0", consumesCounters=counters(0)),
                bodies.gpu("gpu-0-mig", attributes=mig, consumesCounters=counters(0)),
                bodies.gpu("gpu-1", consumesCounters=counters(1)),
                bodies.gpu("gpu-1-mig", attributes=mig, consumesCounters=counters(1)),
            ]
        )
    ]
    assert of(offers(slices)) == ["gpu-0", "gpu-1"]
    found = offers(slices, [bodies.claim(["gpu-0-mig"])])
    assert of(found) == ["gpu-1"]
    assert found["n"].notes == ("gpu-0: parts of it are allocated",)


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({"capacity": {}}, "memory"),
        ({"attributes": {"uuid": {"string": ""}}}, "uuid"),
    ],
)
def test_unusable_device_is_omitted_with_note(bodies: Any, change: dict[str, Any], word: str) -> None:
    gpu = bodies.gpu("gpu-0", **{k: v for k, v in change.items() if k == "attributes"}) | {
        k: v for k, v in change.items() if k != "attributes"
    }
    found = offers([bodies.slice_([gpu])])["n"]
    assert found.devices == ()
    assert word in found.notes[0]


def test_passthrough_and_nodeless_devices_are_omitted(bodies: Any) -> None:
    vfio = bodies.gpu("gpu-vfio-0", attributes={"type": {"string": "vfio"}})
    assert offers([bodies.slice_([vfio])]) == {}
    assert offers([bodies.slice_([bodies.gpu("gpu-0")], node="", allNodes=True)]) == {}
    shared = bodies.slice_([bodies.gpu("a") | {"nodeName": "x"}, bodies.gpu("b")], node="", perDeviceNodeSelection=True)
    assert {node: of({node: offer}, node) for node, offer in offers([shared]).items()} == {"x": ["a"]}


def test_other_driver_is_used_if_its_schema_is_configured(bodies: Any) -> None:
    gpu = bodies.gpu("gpu-0", attributes={"model": {"string": "LATEST-GPU-MODEL"}})
    slices = [bodies.slice_([gpu], driver="gpu.example.com")]
    assert offers(slices) == {}
    words = {**DRIVERS, "gpu.example.com": DriverSchema(product="model")}
    assert offers(slices, drivers=words)["n"].devices[0].type == "LATEST-GPU-MODEL"
