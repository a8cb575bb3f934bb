"""Distinguishes the loss of a GPU's context from the failure of a single batch.

Some errors of CUDA end the context that a process has on the device: a failed assertion, an illegal address, memory
that cannot be corrected. Every later call fails then, until the process ends. Others, lack of memory above all, do not.
"""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.devices.cuda_errors import find_cuda_error
from ensemble_runtime.errors import DeviceUnavailableError, OutOfMemoryError
from ensemble_runtime.members.checks import is_out_of_memory, warm_up
from ensemble_runtime.members.model import Model


def check_device(
    member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], error: Exception
) -> None:
    """After a batch has failed: make sure that this process can still compute.

    Which errors end a context differs between libraries and their versions, so the model is asked: one that fails on
    the made-up rows that it has answered before it was ready fails on everything.

    Args:
        member: Its name.
        model: It has answered such rows before.
        inputs: The manifest's.
        outputs: The manifest's.
        error: What the batch has failed with.

    Raises:
        DeviceUnavailableError: the process has lost its device, and has to end.
    """
    if is_out_of_memory(error) or (cause := find_cuda_error(error)) is None:
        return
    try:
        warm_up(member, model, inputs, outputs, 1)
    except OutOfMemoryError:
        return
    except Exception as after:
        raise DeviceUnavailableError(f"member '{member}' has lost its GPU: {cause}") from after
