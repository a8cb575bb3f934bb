"""The metrics of use and cost, by ensemble and device type."""

from dataclasses import replace

import pytest

from ensemble_operator.inventory.device import Device, GpuShare
from ensemble_operator.inventory.node import Node
from ensemble_operator.inventory.prices import compute_node_prices
from ensemble_runtime.config import DeviceKind
from support.fleet.hardware import A100, SMALL, T4, Model

PREFIX = "ensembles_operator_ensemble_"
POOL = {"pool": "a100"}
GPU = Device("gpu0", "node", DeviceKind.GPU, A100.name, 40)


def read_usage(fleet, metric):
    """Return the values of a metric by device type."""
    (family,) = (one for one in fleet.metrics.registry.collect() if one.name == PREFIX + metric)
    return {sample.labels["type"]: sample.value for sample in family.samples}


def add_priced_node(fleet, gpus):
    """Add a node whose GPUs cost 3 an hour each."""
    shape = {"gpus": {"type": A100.name, "count": gpus, "memoryMib": A100.memory_mib}, "cores": 16, "memoryMib": 65536}
    fleet.set_pools({"name": "a100", "labels": POOL, "price": 3 * gpus, "maxNodes": 1, **shape})
    fleet.add_node("priced", A100, gpus, labels=POOL)


@pytest.mark.lengthy
def test_each_device_type_has_its_devices_price_capacity_and_rate(fleet):
    add_priced_node(fleet, 2)
    fleet.add_node("unpriced", T4)
    fleet.add_ensemble("e", replicas=3)
    fleet.loads["e"] = 300
    fleet.run(30)
    assert not read_usage(fleet, "observed_rate"), "the rate is unknown before the second poll"

    fleet.run(120)

    assert read_usage(fleet, "devices") == {A100.name: 2, T4.name: 1}
    assert read_usage(fleet, "hourly_price") == {A100.name: 6}
    assert read_usage(fleet, "capacity") == pytest.approx({A100.name: 2 * A100.rate, T4.name: T4.rate})
    assert read_usage(fleet, "observed_rate") == pytest.approx({A100.name: 200, T4.name: 100})


@pytest.mark.lengthy
def test_replica_on_two_types_counts_each_row_once(fleet):
    fleet.add_node("first", A100)
    fleet.add_node("second", T4)
    fleet.add_ensemble("e", Model("large", 40_000 - 2048), replace(SMALL, memory_mib=8000))
    fleet.loads["e"] = 100
    fleet.run(150)

    assert read_usage(fleet, "devices") == {A100.name: 1, T4.name: 1}
    assert sum(read_usage(fleet, "capacity").values()) == pytest.approx(fleet.get_status("e")["rate"])
    assert sum(read_usage(fleet, "observed_rate").values()) == pytest.approx(100)


@pytest.mark.lengthy
def test_price_survives_a_restart_and_excludes_the_gpus_of_other_workloads(fleet):
    add_priced_node(fleet, 4)
    fleet.add_foreign_pod("priced", gpus=2)
    fleet.add_ensemble("e")
    fleet.run(30)

    fleet.restart_operator()
    fleet.run(10)

    assert read_usage(fleet, "hourly_price") == {A100.name: 3}


@pytest.mark.lengthy
def test_series_end_with_the_polls_and_with_the_pods(fleet):
    add_priced_node(fleet, 1)
    fleet.add_ensemble("e")
    fleet.loads["e"] = 100
    fleet.run(150)
    assert read_usage(fleet, "observed_rate")

    fleet.api.seconds += 180
    assert read_usage(fleet, "devices") and not read_usage(fleet, "observed_rate")

    fleet.edit("e", replicas=0)
    fleet.run(30)
    assert not read_usage(fleet, "devices") and not read_usage(fleet, "hourly_price")


@pytest.mark.parametrize(
    ("device", "price"),
    [
        (GPU, 4),
        (replace(GPU, memory_bytes=10, share=GpuShare("gpu0", 40, "a/e", 0.01, 1, 1)), 1),
        (replace(GPU, type=f"{A100.name}-MPS-2", slots=2), 2),
        (Device("cpu0", "node", DeviceKind.CPU, "cpu-2", 1), 0),
    ],
    ids=["whole", "share", "mps", "cores"],
)
def test_price_of_a_gpu_node_is_divided_among_its_gpus(device, price):
    node = Node("node", True, devices=(GPU, replace(GPU, name="gpu1")), cpu_millis=8000, price=8)
    assert compute_node_prices([node])["node"].compute_price(device) == price


def test_price_of_a_cpu_node_is_divided_among_its_cores():
    prices = compute_node_prices([Node("node", True, cpu_millis=8000, price=2)])
    assert prices["node"].compute_price(Device("cpu0", "node", DeviceKind.CPU, "cpu-2", 1)) == 0.5
