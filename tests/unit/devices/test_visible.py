"""CUDA_VISIBLE_DEVICES as people and Slurm set it, by itself and through the real pynvml over the stub library."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.devices.nvidia import parse_visible_devices

A, B, C = "GPU-aaaa0000-1", "GPU-aabb0000-2", "GPU-cccc0000-3"
ONE, TWO = "MIG-11110000-4", "MIG-22220000-5"
GPUS = ((A,), (B,), (), (C, ONE, TWO))
"""The third does not answer, the last is in MIG mode."""


@pytest.mark.parametrize(
    ("wanted", "left"),
    [
        ("0", [A]),
        ("1,0", [B, A]),
        ("0, 1", [A, B]),
        ("3", [ONE, TWO]),
        ("", []),
        ("-1", []),
        ("NoDevFiles", []),  # Slurm, of a job without GPUs
        ("0,-1,1", [A]),
        ("0,9,1", [A]),
        ("0,2,1", [A]),
        ("0,,1", [A]),
        ("0,0", []),
        ("1gpu,0", [B, A]),
        (B, [B]),
        (f"{B},{A}", [B, A]),
        ("GPU-aab", [B]),
        ("GPU-aa", []),  # of two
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
def test_what_is_left(wanted: str, left: list[str]) -> None:
    assert parse_visible_devices(wanted, GPUS) == left


ENTRIES = st.sampled_from(["0", "1", "2", "3", "7", "-1", "", "x", A, B, C, ONE, TWO, "GPU-", "GPU-aab", "MIG-1"])


@given(st.lists(ENTRIES, min_size=1), st.lists(ENTRIES))
def test_the_list_ends_at_the_first_entry_that_names_no_gpu(before: list[str], after: list[str]) -> None:
    left = parse_visible_devices(",".join(before), GPUS)
    assert len(set(left)) == len(left)
    assert parse_visible_devices(",".join([*before, "none", *after]), GPUS) == left


DEVICES = "from ensemble_runtime.devices import nvidia; print(*[g.uuid[:12] for g in nvidia.gpus()])"


@pytest.mark.parametrize(
    ("wanted", "left"),
    [("0", "GPU-65656565"), ("2,1", "GPU-c1c1c1c1 GPU-ca0ca0ca"), ("GPU-ca", "GPU-ca0ca0ca"), ("", "")],
)
def test_numbers_are_those_of_the_bus(with_stub, monkeypatch, wanted: str, left: str) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", wanted)
    assert with_stub(DEVICES).stdout.strip() == left


def test_an_instance_by_its_uuid(with_stub, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-2222")
    assert with_stub(DEVICES, mig="1").stdout.strip() == "MIG-22222222"


def test_devices_are_told_within_the_limit(discovered, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")
    found = {device["name"]: device["type"] for device in discovered() if device["kind"] == "GPU"}
    assert found == {"gpu0": "NVIDIA-H100-80GB-HBM3"}


def test_the_variable_is_told_where_it_may_be_why_a_gpu_is_missing(with_stub, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    slot = {"name": "gpu0", "kind": "GPU", "type": "x", "memoryBytes": 1}
    code = f"""
from ensemble_runtime.config import Device
from ensemble_runtime.devices.discovery import resolve_slots as bound
bound([Device.model_validate_json({json.dumps(json.dumps(slot))})])
"""
    assert "planned 1 GPUs, got no GPU (CUDA_VISIBLE_DEVICES is '')" in with_stub(code).stderr
