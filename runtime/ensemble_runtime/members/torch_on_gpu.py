"""What computes a torch model on a GPU: the model as it is, or laid out for tensor cores."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from ensemble_runtime.backends.checks import summarize_error, synthetic_inputs
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.members.timing import time_calls
from ensemble_runtime.members.torch_layout import optimize_convolutions
from ensemble_runtime.members.torch_model import TorchModel
from ensemble_runtime.members.torch_on_cores import agree
from ensemble_runtime.members.torch_tf32 import with_tf32

logger = logging.getLogger(__name__)

_ROWS = 8
_IN_FP32, _IN_TF32 = 1e-3, 1e-2
"""By how much answers may differ, of the largest number: in TF32 each algorithm of cuDNN rounds in its own way."""
_ALIKE = 1.05
"""Where both take as long they wait for Python, which a CUDA graph does not: then this one has less to compute."""


def for_tensor_cores(
    plain: Any, reference: TorchModel, inputs: Sequence[TensorSpec], *, tf32: bool
) -> TorchModel | None:
    """The same model for tensor cores, if it convolves images, answers the same, and is no slower.

    Args:
        plain: What the reference computes.
        reference: The model as it is.
        inputs: The manifest's.
        tf32: Whether it may multiply in TF32: numbers that are FP32 throughout have no tensor cores.
    """
    half = reference.precision is not torch.float32
    try:
        found = optimize_convolutions(plain, channels_last=half or tf32)
        if found is None:
            return None
        other = reference.computing(with_tf32(found, tf32=tf32))
        if not agree(reference, other, inputs, full=_IN_TF32 if tf32 else _IN_FP32):
            logger.info("member runs as it is: laid out for tensor cores, it answers differently")
            return None
        batch = synthetic_inputs(reference, inputs, _ROWS)
        seconds, others = time_calls([partial(model.predict, batch) for model in (reference, other)])
    except Exception as error:  # whatever torch raises, lack of memory above all; the model itself is still there
        logger.info("member runs as it is: %s", summarize_error(error))
        return None
    logger.info("%d rows: %.3g ms as it is, %.3g laid out for tensor cores", _ROWS, 1e3 * seconds, 1e3 * others)
    return other if others <= _ALIKE * seconds else None
