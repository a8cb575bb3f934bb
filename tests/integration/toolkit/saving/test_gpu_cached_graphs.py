"""Torch model files and saved torch members replay CUDA graphs, on the machine's GPU or on the stub."""

from pathlib import Path

import pytest

from ensemble_runtime.models.devices import nvidia
from support.gpu import stub_libraries
from support.notebooks import run_notebook

pytestmark = pytest.mark.timeout(600)  # the stub computes each operator twice, in Python


def test_common_shapes_replay_graphs(tmp_path):
    variables = {} if nvidia.gpus() else stub_libraries.environment(tmp_path)
    run_notebook(Path(__file__).with_name("notebooks") / "gpu_cached_graphs.py", tmp_path, variables=variables)
