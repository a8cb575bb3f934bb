"""Profiles and serves real architectures at their real sizes on ONNX Runtime's real CUDA provider."""

from __future__ import annotations

import pytest

from support.gpu import real_provider
from support.gpu.harness_runs import STREAM_ENGINES, profile_and_serve
from support.gpu.real_ensembles import ENSEMBLES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

GRAPHS, EAGER = STREAM_ENGINES


@pytest.mark.parametrize(("name", "image"), [*((name, "full") for name in ENSEMBLES), ("mobile", "cuda12")])
def test_profile_covers_the_peak_and_a_warm_server_builds_no_plans(name, image, tmp_path, tmp_path_factory):
    stubs = real_provider.environment(tmp_path_factory.mktemp("stubs"), image)

    run = profile_and_serve(ENSEMBLES[name](tmp_path), stubs)

    # A detector's rows have the aspect ratio of their photo, and a stream engine needs fixed shapes.
    expected = "reference" if name == "detector" else {"full": GRAPHS, "cuda12": EAGER}[image]
    assert {engines.split(", ")[-1] for engines in run.engines.values()} == {expected}, run
    assert (run.captures > 0) is (expected == GRAPHS)
    assert run.profiled_bytes / 4 < run.peak_bytes <= run.profiled_bytes
    assert run.pageable_copies == 0
    if name != "detector":  # its batches depend on when the photos are decoded, so a larger one may come late
        assert run.warm_plans == 0
