"""Matching a replica's devices against the inventory."""

from __future__ import annotations

import pytest

from ensemble_operator.controller.scheduler.ledger import Ledger
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import Inventory, Node
from ensemble_runtime.config import DeviceKind


def gpu(type_: str) -> Device:
    return Device("gpu-0", "node", DeviceKind.GPU, type_, 2**34, uuid="GPU-0")


@pytest.mark.parametrize(
    ("held", "stays"), [("H100-MIG-1g.10gbme", True), ("H100-MIG-1g.10gb-me", True), ("H100-MIG-1g.20gb", False)]
)
def test_claim_accepts_gpu_type_spellings_of_earlier_releases(held: str, stays: bool) -> None:
    there = gpu("H100-MIG-1g.10gbme")
    ledger = Ledger(Inventory((Node("node", ready=True, devices=(there,)),)))
    assert ledger.claim([gpu(held)]) == ((there,) if stays else ())
