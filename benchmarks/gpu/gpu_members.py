"""Members computed with torch alone, as in a common hand-written web server."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.export.passes import move_to_device_pass

from benchmarks.gpu.gpu_cases import Work

# torch warns that received bytes are not writable, but they are only read.
warnings.filterwarnings("ignore", message="The given NumPy array is not writable")

Model = Callable[[torch.Tensor], torch.Tensor]


def load(file: str, device: str) -> Any:
    """Load an exported program onto a device as a module."""
    target = (
        "cuda:0" if device == "cuda" else device
    )  # the graph asserts the device of its tensors, including the index
    return move_to_device_pass(torch.export.load(file), target).module(check_guards=False)


class Members:
    """Runs all members sequentially in this process."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._models: Sequence[Model] = [load(file, work.device) for file in work.files]

    def predict(self, rows: NDArray[np.generic]) -> NDArray[np.float32]:
        """Return the mean of the members' outputs."""
        with torch.inference_mode():
            x = torch.from_numpy(rows).to(self._work.device)
            output: NDArray[np.float32] = torch.stack([model(x) for model in self._models]).mean(0).cpu().numpy()
            return output

    def predict_all(self, bodies: Sequence[bytes]) -> list[bytes]:
        """Return the responses to several requests, computed as one batch."""
        rows = [self._work.from_bytes(body) for body in bodies]
        ends = np.cumsum([len(part) for part in rows])[:-1]
        return [part.tobytes() for part in np.split(self.predict(np.concatenate(rows)), ends)]
