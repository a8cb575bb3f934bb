"""Running pods take a new samples file in place only if they can read it."""

from __future__ import annotations

import pytest

from ensemble_operator.controller.rollout.candidates import _check_verification
from support.sample_plans import make_ensemble

RUNNING = {"uri": "pvc://data/old.npz", "sha256": "1" * 64}


def check(running, desired):
    return _check_verification(make_ensemble(verification=running).spec, make_ensemble(verification=desired).spec)


@pytest.mark.parametrize("uri", ["pvc://data/new.npz", "s3://public/new.npz"])
def test_readable_file_needs_no_new_pods(uri):
    assert check(RUNNING, {"uri": uri, "sha256": "2" * 64}) is None


@pytest.mark.parametrize(
    ("running", "desired", "cause"),
    [
        (None, {"uri": "s3://public/new.npz"}, "added"),
        (RUNNING, {"uri": "pvc://other/new.npz"}, "claim other"),
    ],
)
def test_other_files_need_new_pods(running, desired, cause):
    assert cause in check(running, desired | {"sha256": "2" * 64})
