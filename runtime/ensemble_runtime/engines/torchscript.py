"""What computes a torch model on cores: ONNX Runtime, TorchScript's optimiser, or the model as it is.

Whatever is not the model itself has to give the same answers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from ensemble_runtime.backends.checks import is_out_of_memory, random_rows, summarize_error, synthetic_inputs
from ensemble_runtime.backends.torch.graph import optimize_for_cpu, script_module
from ensemble_runtime.backends.torch.model import TorchModel
from ensemble_runtime.config import Device, TensorSpec
from ensemble_runtime.engines.autotune import TuningCache, time_calls

logger = logging.getLogger(__name__)

_TRIES = ((1, 8), (3, 5), (3, 5), (2, 8))
"""Rows, and how long they are where that varies: several, and some again once the compiler has specialised."""
_FEW_ROWS = 8
_ALIKE = 1.02
"""Most nets are much quicker in ONNX Runtime; where both take as long, every cell should decide the same."""
_LONG = 0.02
"""Seconds."""
_WAY = "computed"
"""Among findings."""
_AS_IS, _COMPILED, _CONVERTED = "as it is", "by torch", "by ONNX Runtime"


def faster(
    plain: Any, reference: TorchModel, inputs: Sequence[TensorSpec], device: Device, findings: TuningCache
) -> TorchModel:
    """What computes the same model on cores soonest and gives the same answers; perhaps the model as it is."""
    if (known := findings[_WAY]) is not None:
        try:
            return _again(str(known), plain, reference, inputs, device)
        except Exception as error:  # e.g. for lack of memory, where there was enough before
            logger.info("member is tried anew: %s", summarize_error(error))
    found, findings[_WAY] = _quickest(plain, reference, inputs, device)
    return found


def _again(way: str, plain: Any, reference: TorchModel, inputs: Sequence[TensorSpec], device: Device) -> TorchModel:
    """The model as it was computed before, without a trial."""
    if way == _AS_IS:
        return reference
    module = _script(plain)
    if way == _COMPILED:
        compiled, random = _compiled(module, reference), np.random.default_rng(0)
        for rows, length in _TRIES:  # meanwhile its compiler specialises
            compiled.predict([random_rows(spec, rows, length, random) for spec in inputs])
        return compiled
    other = _converted(module, reference, device)
    if other is None:
        raise ValueError("ONNX Runtime does not take it")
    return other


def _quickest(
    plain: Any, reference: TorchModel, inputs: Sequence[TensorSpec], device: Device
) -> tuple[TorchModel, str]:
    try:
        module = _script(plain)
        compiled = _compiled(module, reference)
        if not agree(reference, compiled, inputs):
            logger.info("member runs uncompiled: compiled, it answers differently")
            return reference, _AS_IS
    except Exception as error:
        # Not every model can be compiled; one that cannot be run at all is for the warm-up to report.
        logger.info("member runs uncompiled: %s", summarize_error(error))
        return reference, _AS_IS
    other = _in_onnx_runtime(module, compiled, inputs, device)
    return (compiled, _COMPILED) if other is None else (other, _CONVERTED)


def _script(plain: Any) -> Any:
    return script_module(plain) if isinstance(plain, torch.fx.GraphModule) else plain


def _compiled(module: Any, reference: TorchModel) -> TorchModel:
    with torch.inference_mode():
        return reference.computing(optimize_for_cpu(module, reference.precision))


def _converted(module: Any, model: TorchModel, device: Device) -> TorchModel | None:
    """The model computed by ONNX Runtime, where that can be."""
    from ensemble_runtime.engines.torch_onnx import in_onnx_runtime  # here: members on a GPU do without

    compute = in_onnx_runtime(module, model.example(), model.variable_axes(), device)
    return None if compute is None else model.computing(compute)


def _in_onnx_runtime(
    module: Any, compiled: TorchModel, inputs: Sequence[TensorSpec], device: Device
) -> TorchModel | None:
    """The same model computed by ONNX Runtime, if that gives the same answers sooner."""
    if compiled.precision is not torch.float32:
        return None
    try:
        other = _converted(module, compiled, device)
        if other and not agree(compiled, other, inputs, _TRIES[:2]):
            logger.info("member runs in torch: ONNX Runtime answers differently")
        elif other and _sooner(compiled, other, inputs):
            return other
    except Exception as error:  # whatever the libraries raise
        if is_out_of_memory(error):
            raise
        logger.info("member runs in torch: %s", summarize_error(error))
    return None


def _sooner(one: TorchModel, other: TorchModel, inputs: Sequence[TensorSpec]) -> bool:
    """Whether the other model is no slower, for a row and for a few."""
    for rows in (1, _FEW_ROWS):
        batch = synthetic_inputs(one, inputs, rows)
        seconds, others = time_calls([partial(model.predict, batch) for model in (one, other)])
        logger.info("%d rows: %.3g ms in torch, %.3g in ONNX Runtime", rows, 1e3 * seconds, 1e3 * others)
        if others > _ALIKE * seconds:
            return False
        if seconds > _LONG:  # a few would take no less for each, and the machine waits
            break
    return True


def agree(
    reference: TorchModel,
    fast: TorchModel,
    inputs: Sequence[TensorSpec],
    tries: Sequence[tuple[int, int]] = _TRIES,
    full: float = 1e-3,
) -> bool:
    """Whether two models answer alike to so many rows of such a length, one try after the other; in FP32 to `full`."""
    random = np.random.default_rng(0)
    tolerance = full if reference.precision is torch.float32 else 5e-2
    for rows, length in tries:
        batch = [random_rows(spec, rows, length, random) for spec in inputs]
        for expected, found in zip(reference.predict(batch), fast.predict(batch), strict=True):
            scale = float(np.abs(expected).max(initial=0)) if expected.dtype.kind == "f" else 0.0
            if not np.allclose(found, expected, rtol=tolerance, atol=tolerance * scale, equal_nan=True):
                return False
    return True
