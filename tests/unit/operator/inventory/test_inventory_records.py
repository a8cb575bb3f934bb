"""Parsing of quantities, pods and nodes."""

from __future__ import annotations

import copy
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.inventory.node import parse_node, parse_quantity
from ensemble_operator.inventory.usage import collect_broken_devices, collect_held_devices, parse_pod_usage
from ensemble_runtime.config.base import device_type


@pytest.mark.parametrize(
    ("text", "value"),
    [("2", 2), (8, 8), ("1.5Gi", 1610612736), ("250m", 1), ("1e3", 1000), ("12E", 12 * 10**18), ("1k", 1000), ("0", 0)],
)
def test_quantities_are_read_as_kubernetes_does(text: str | int, value: int) -> None:
    assert parse_quantity(text) == value


@given(st.integers(0, 10**9), st.sampled_from(["", "n", "u", "m", "k", "M", "G", "Ki", "Mi", "Gi"]))
def test_millicores_scale_by_1000(number: int, suffix: str) -> None:
    scale = dict.fromkeys([""], Fraction(1))
    scale |= {"n": Fraction(1, 10**9), "u": Fraction(1, 10**6), "m": Fraction(1, 1000)}
    scale |= {"k": Fraction(1000), "M": Fraction(10**6), "G": Fraction(10**9)}
    scale |= {"Ki": Fraction(2**10), "Mi": Fraction(2**20), "Gi": Fraction(2**30)}
    exact = number * scale[suffix] * 1000
    assert parse_quantity(f"{number}{suffix}", per=1000) == -(-exact.numerator // exact.denominator)


@pytest.mark.parametrize("text", ["", "Gi", "1Xi", "1e", "two", "1 Gi"])
def test_invalid_quantity_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected a quantity"):
        parse_quantity(text)


def test_node_record_ignores_heartbeats_but_not_labels(bodies: Any) -> None:
    before = bodies.node()
    beat, other = copy.deepcopy(before), copy.deepcopy(before)
    beat["status"]["conditions"][0]["lastHeartbeatTime"] = "later"
    other["metadata"]["labels"]["zone"] = "b"
    assert parse_node(before) == parse_node(beat) != parse_node(other)


def test_init_containers_count_by_the_largest_and_sidecars_add(bodies: Any) -> None:
    def container(cpu: str, **more: Any) -> Any:
        return {"name": "x", "resources": {"requests": {"cpu": cpu}}, **more}

    pod = bodies.pod(
        requests={"cpu": "1", "nvidia.com/gpu": "1"},
        initContainers=[
            container("3"),
            container("500m", restartPolicy="Always"),
            container("2"),  # 2.5 with the sidecar, which is less than the first container's 3
            {"name": "gpu", "resources": {"requests": {"nvidia.com/gpu": "2"}}},
        ],
        overhead={"cpu": "100m"},
    )
    assert parse_pod_usage(pod).requests == {"cpu": 3100, "nvidia.com/gpu": 2}
    pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "2900m"
    assert parse_pod_usage(pod).requests["cpu"] == 2900 + 500 + 100
    pod["spec"]["resources"] = {"requests": {"cpu": "8"}}
    assert parse_pod_usage(pod).requests["cpu"] == 8100


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_finished_pod_uses_nothing(bodies: Any, phase: str) -> None:
    assert parse_pod_usage(bodies.pod(phase=phase)) is None
    assert parse_pod_usage(bodies.pod(phase=phase, holds=[("n", "gpu0")])) is None


def test_own_pod_holds_devices_while_unscheduled(bodies: Any) -> None:
    ours = parse_pod_usage(bodies.pod(node="", phase="Pending", holds=[("n", "gpu1"), ("n", "cpu0")]))
    others = parse_pod_usage(bodies.pod(node="", phase="Pending", requests={"nvidia.com/gpu": "1"}))
    assert others is None
    assert collect_held_devices([ours]) == {"n": {"gpu1", "cpu0"}}


def test_broken_device_count_matches_unhealthy_count(bodies: Any) -> None:
    holds = [("n", "gpu0"), ("n", "gpu1"), ("n", "mig-1g-5gb-0"), ("n", "cpu0")]
    health = {"nvidia.com/gpu": ["Unhealthy", "Healthy"], "nvidia.com/mig-1g.5gb": ["Unknown"], "cpu": ["Unhealthy"]}
    sick, well = (
        parse_pod_usage(bodies.pod(holds=holds, health=health)),
        parse_pod_usage(bodies.pod(holds=[("n", "gpu2")])),
    )
    assert collect_broken_devices([sick, well]) == {"n": {"gpu1"}}
    assert collect_held_devices([sick, well]) == {"n": {"gpu0", "gpu2", "mig-1g-5gb-0", "cpu0"}}


@pytest.mark.parametrize("text", ["", "{", "[1]", '[{"node": "n"}]', "null"])
def test_pod_with_malformed_annotation_counts_by_requests(bodies: Any, text: str) -> None:
    pod = bodies.pod(holds=[], requests={"nvidia.com/gpu": "1"})
    pod["metadata"]["annotations"]["ensembles.dev/devices"] = text
    assert parse_pod_usage(pod).holds is None
    assert parse_pod_usage(pod).requests == {"nvidia.com/gpu": 1}


def test_product_name_is_equal_across_sources() -> None:
    assert device_type("NVIDIA A100-SXM4-40GB") == device_type("NVIDIA-A100-SXM4-40GB") == "NVIDIA-A100-SXM4-40GB"
    assert device_type("NVIDIA A100-SXM4-40GB MIG 1g.5gb") == "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb"
    assert device_type(" Tesla T4 ") == "Tesla-T4"


def test_product_names_match_gpu_feature_discovery() -> None:
    """GPU feature discovery drops characters that are invalid in labels."""
    assert device_type("Quadro RTX 6000/8000") == "Quadro-RTX-60008000"
    assert device_type("NVIDIA H100 80GB HBM3 MIG 1g.10gb+me") == "NVIDIA-H100-80GB-HBM3-MIG-1g.10gbme"
    assert device_type("NVIDIA RTX PRO 6000 MIG 1g.24gb-me") == "NVIDIA-RTX-PRO-6000-MIG-1g.24gb-me"


@given(st.text(min_size=1))
def test_product_name_normalization_is_idempotent(product: str) -> None:
    assert device_type(device_type(product)) == device_type(product)
