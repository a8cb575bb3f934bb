"""Parsing of CUDA_VISIBLE_DEVICES, directly and through the real pynvml and a stub library."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.models.devices.nvidia import parse_visible_devices

A, B, C = "GPU-aaaa0000-1", "GPU-aabb0000-2", "GPU-cccc0000-3"
ONE, TWO = "MIG-11110000-4", "MIG-22220000-5"
GPUS = ((A,), (B,), (), (C, ONE, TWO))
"""The third GPU is unresponsive, and the last is in MIG mode."""


@pytest.mark.parametrize(
    ("wanted", "selected"),
    [
        ("0", [A]),
        ("1,0", [B, A]),
        ("0, 1", [A, B]),
        ("3", [ONE, TWO]),
        ("", []),
        ("-1", []),
        ("NoDevFiles", []),  # set by Slurm for a job without GPUs
        ("0,-1,1", [A]),
        ("0,9,1", [A]),
        ("0,2,1", [A]),
        ("0,,1", [A]),
        ("0,0", []),
        ("1gpu,0", [B, A]),
        (B, [B]),
        (f"{B},{A}", [B, A]),
        ("GPU-aab", [B]),
        ("GPU-aa", []),  # ambiguous prefix
        (f"{A},GPU-none,{B}", [A]),
        (f"{A},GPU-aaaa", []),
        (ONE, [ONE]),
        (f"{TWO},{ONE}", [TWO, ONE]),
        ("MIG-2", [TWO]),
        (C, [ONE, TWO]),
        (f"3,{ONE}", [ONE, TWO]),
        (f"{A},1", [A]),
        (f"1,{A}", [B]),
        (f"{A},{ONE}", [A]),
        ("gpu-aaaa0000-1", []),
    ],
)
def test_value_selects_expected_gpus(wanted: str, selected: list[str]) -> None:
    assert parse_visible_devices(wanted, GPUS) == selected


ENTRIES = st.sampled_from(["0", "1", "2", "3", "7", "-1", "", "x", A, B, C, ONE, TWO, "GPU-", "GPU-aab", "MIG-1"])


@given(st.lists(ENTRIES, min_size=1), st.lists(ENTRIES))
def test_list_ends_at_first_invalid_entry(before: list[str], after: list[str]) -> None:
    selected = parse_visible_devices(",".join(before), GPUS)
    assert len(set(selected)) == len(selected)
    assert parse_visible_devices(",".join([*before, "none", *after]), GPUS) == selected


DEVICES = "from ensemble_runtime.models.devices import nvidia; print(*[g.uuid[:12] for g in nvidia.gpus()])"


@pytest.mark.parametrize(
    ("wanted", "selected"),
    [("0", "GPU-65656565"), ("2,1", "GPU-c1c1c1c1 GPU-ca0ca0ca"), ("GPU-ca", "GPU-ca0ca0ca"), ("", "")],
)
def test_indices_follow_bus_order(with_stub, monkeypatch, wanted: str, selected: str) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", wanted)
    assert with_stub(DEVICES).stdout.strip() == selected


def test_mig_instance_is_selected_by_uuid(with_stub, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-2222")
    assert with_stub(DEVICES, mig="1").stdout.strip() == "MIG-22222222"


def test_discovery_lists_only_visible_gpus(discovered, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")
    found = {device["name"]: device["type"] for device in discovered() if device["kind"] == "GPU"}
    assert found == {"gpu0": "NVIDIA-H100-80GB-HBM3"}


def test_missing_gpu_error_shows_variable(with_stub, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    slot = {"name": "gpu0", "kind": "GPU", "type": "x", "memoryBytes": 1}
    code = f"""
from ensemble_runtime.config import Device
from ensemble_runtime.models.devices.discovery import resolve_slots
resolve_slots([Device.model_validate_json({json.dumps(json.dumps(slot))})])
"""
    assert "planned 1 GPUs, got no GPU (CUDA_VISIBLE_DEVICES is '')" in with_stub(code).stderr
