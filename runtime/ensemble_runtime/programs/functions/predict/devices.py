"""Places a saved `predict` on the device of its process, whether it is loaded from a pickle or from its source."""

from __future__ import annotations

from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices.placement import Placement
from ensemble_runtime.programs.functions.layout import PredictLayout


def prepare_placement(layout: PredictLayout, device: str) -> Placement:
    """Return the placement in which the program is loaded and called. On a GPU, restore the user's TF32 flags.

    Raises:
        DeviceUnavailableError: torch cannot use the GPU.
    """
    if device == "cpu":
        return Placement(widens_halves=layout.widens_halves)
    import torch

    if not torch.cuda.is_available():
        raise DeviceUnavailableError("function 'predict' needs a GPU, which torch cannot use; run `ensemblectl doctor`")
    if layout.gpu is None:  # the user has added the option `gpu`
        return Placement(device)
    torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32 = layout.gpu.tf32_flags
    return Placement(device, is_original=not layout.gpu.uses_other_gpus)
