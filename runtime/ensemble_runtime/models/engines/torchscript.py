"""The engine that runs a torch model on CPU as a frozen TorchScript module."""

from __future__ import annotations

from typing import Any

import torch

from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.torch.graph import as_script, has_torchscript, optimize_for_cpu
from ensemble_runtime.models.backends.torch.model import TorchModel
from ensemble_runtime.models.engines.base import Engine, ModelTarget


class TorchScriptEngine(Engine[ModelTarget, Model]):
    """Freezes the module, which folds batch norms and lays out convolution weights for oneDNN."""

    priority = 10
    max_time_ratio = None

    def applies(self, target: ModelTarget) -> bool:
        return isinstance(target.model, TorchModel) and has_torchscript()

    def build(self, target: ModelTarget) -> Model:
        assert isinstance(target.model, TorchModel)
        script = shared_script(target)
        with torch.inference_mode():
            return target.model.with_forward(optimize_for_cpu(script, target.model.precision))


def shared_script(target: ModelTarget) -> Any:
    """Return the target's torch module as TorchScript, compiled once for all engines."""
    assert isinstance(target.model, TorchModel)
    if "script" not in target.scratch:
        target.scratch["script"] = as_script(target.model.module)
    return target.scratch["script"]
