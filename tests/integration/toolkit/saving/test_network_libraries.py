"""Real models of libraries that the project's environment lacks. Each notebook saves once, and checks a server."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.notebooks import run_notebook
from support.third_party import provide_keras_2, provide_torch_libraries

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

NOTEBOOKS = Path(__file__).with_name("notebooks")


def test_lightning_modules_after_training(tmp_path):
    run_notebook(NOTEBOOKS / "lightning_module.py", tmp_path, python=provide_torch_libraries())


def test_unet_of_segmentation_models_pytorch(tmp_path):
    run_notebook(NOTEBOOKS / "smp_unet.py", tmp_path, python=provide_torch_libraries())


def test_keras_2_model_with_named_inputs_and_a_custom_layer(tmp_path):
    run_notebook(NOTEBOOKS / "keras_2.py", tmp_path, python=provide_keras_2())
