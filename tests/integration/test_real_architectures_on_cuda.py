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

    assert set(run.engines.values()) == {GRAPHS if image == "full" else EAGER}, run
    assert (run.captures > 0) is (image == "full")
    assert run.profiled_bytes / 4 < run.peak_bytes <= run.profiled_bytes
    assert (run.warm_plans, run.pageable_copies) == (0, 0)
