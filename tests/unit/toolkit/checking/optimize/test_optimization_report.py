"""The advice below the report of `ensemblectl optimize`."""

from __future__ import annotations

import pytest

from ensemblectl.checking.optimize.rendering import _list_details


@pytest.mark.parametrize(("speedup", "is_suggested"), [(3.0, True), (1.9, False)])
def test_lower_target_is_suggested_only_if_it_is_faster(speedup: float, is_suggested: bool) -> None:
    missed = {"verdict": "disagrees", "speedup": speedup, "agreement": 0.97, "agreementLowerBound": 0.96}
    report = {
        "rows": {"given": 500, "calibration": 32, "search": 68, "test": 400},
        "candidates": [{"verdict": "passed", "speedup": 2.0}, missed],
        "chosen": 0,
        "speedup": 2.0,
        "targetAgreement": 0.98,
        "tolerance": 0.01,
        "measures": {},
        "memoryBytes": 0,
        "fp32MemoryBytes": 0,
    }
    assert any("--agreement 0.96" in line for line in _list_details(report)) is is_suggested
