"""Models on simulated devices: they sleep for the profiled batch time and return deterministic outputs."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Sequence

import numpy as np
from pydantic.alias_generators import to_camel

from ensemble_runtime.config import Device, TensorSpec
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.backends.base import Array, dtype_of

STAGES = ("upload_seconds", "seconds", "download_seconds")
"""The `Device` fields that give the duration of each stage of a batch. Only `seconds` is required."""


class SimulatedClock:
    """The duration of one stage of a member's batches on a simulated device.

    Durations are linear between the configured points, and extrapolated with the last slope, clamped at zero. Below the
    first point they are constant, because the cost of a small batch is mostly fixed. A single point scales in
    proportion to larger batches. The result is monotonic if the points are.
    """

    def __init__(self, device: Device, member: str, stage: str = "seconds") -> None:
        """Read a member's points for `stage`, which is one of `STAGES`.

        Raises:
            ManifestError: A point is invalid, or the member has no compute time.
        """
        where = f"devices[{device.name}].{to_camel(stage)}"
        stated: dict[str, dict[int, float]] = getattr(device, stage)
        points = sorted(stated.get(member, {}).items())
        if not points and stage == "seconds":
            raise ManifestError(
                f"{where}: no latency is configured for member '{member}'; expected batch size: seconds"
            )
        for size, seconds in points:
            if size < 1 or not 0 <= seconds < float("inf"):
                raise ManifestError(
                    f"{where}.{member}: {size}: {seconds} is not a valid pair of batch size and seconds"
                )
        points = points or [(1, 0.0)]
        self._sizes = [size for size, _ in points]
        self._seconds = [seconds for _, seconds in points]

    def seconds(self, batch: int) -> float:
        sizes, seconds = self._sizes, self._seconds
        if batch <= sizes[0] or len(sizes) == 1:
            return seconds[0] * max(1.0, batch / sizes[0])
        right = min(bisect_left(sizes, batch), len(sizes) - 1)
        slope = (seconds[right] - seconds[right - 1]) / (sizes[right] - sizes[right - 1])
        if batch > sizes[-1]:
            return seconds[-1] + max(0.0, slope) * (batch - sizes[-1])
        return seconds[right - 1] + slope * (batch - sizes[right - 1])


def simulated_outputs(inputs: Sequence[Array], outputs: Sequence[TensorSpec], column: int) -> list[Array]:
    """Return the outputs of the simulated member with index `column`.

    Element j of a row's output is ``mean of the row's inputs + column + j / elements``, computed in FP64 and cast to
    the output's datatype; a text counts as its length. Each output depends only on its own row, which exposes results
    that are routed to the wrong request. Variable dimensions have length 1.
    """
    rows = len(inputs[0])
    numbers = [np.char.str_len(x) if x.dtype.kind == "S" else x for x in inputs]
    means = np.mean([x.reshape(rows, -1).mean(axis=1, dtype=np.float64) for x in numbers], axis=0)
    answers = []
    for spec in outputs:
        shape = tuple(1 if dim == -1 else dim for dim in spec.shape)
        elements = int(np.prod(shape))
        values = means[:, None] + (column + np.arange(elements) / elements)
        answers.append(values.astype(dtype_of(spec)).reshape(rows, *shape))
    return answers


class SimulatedModel:
    """Simulates batch time by sleeping, so that it does not load real devices on the same machine."""

    def __init__(
        self, device: Device, member: str, outputs: Sequence[TensorSpec], column: int, selected: Sequence[int] = ()
    ) -> None:
        """`selected` has the indices of the inputs that the member reads. By default it reads all."""
        self._selected = selected
        self._clocks = [SimulatedClock(device, member, stage) for stage in STAGES]
        self._outputs = tuple(outputs)
        self._column = column

    def seconds(self, rows: int) -> list[float]:
        """Return a batch's duration in each of the `STAGES`."""
        return [clock.seconds(rows) for clock in self._clocks]

    def answers(self, inputs: Sequence[Array]) -> list[Array]:
        """Return the outputs without sleeping."""
        selected = [inputs[index] for index in self._selected]
        return simulated_outputs(selected or inputs, self._outputs, self._column)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`. Computing the outputs counts towards the simulated time."""
        end = time.monotonic() + sum(self.seconds(len(inputs[0])))
        answers = self.answers(inputs)
        if (rest := end - time.monotonic()) > 0:
            time.sleep(rest)
        return answers


class SimulatedFusedModel(SimulatedModel):
    """A fused group whose members run sequentially on inputs that are uploaded once."""

    def __init__(self, members: Sequence[SimulatedModel]) -> None:
        """`members` are in output order."""
        self._members = tuple(members)

    def seconds(self, rows: int) -> list[float]:
        up, compute, down = zip(*(member.seconds(rows) for member in self._members), strict=True)
        return [max(up), sum(compute), sum(down)]

    def answers(self, inputs: Sequence[Array]) -> list[Array]:
        return [result for member in self._members for result in member.answers(inputs)]
