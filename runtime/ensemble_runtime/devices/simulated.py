"""Batch durations of simulated devices, interpolated from the configuration."""

from __future__ import annotations

from bisect import bisect_left

from pydantic.alias_generators import to_camel

from ensemble_runtime.config import Device
from ensemble_runtime.errors import ManifestError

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
