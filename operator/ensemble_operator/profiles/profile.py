"""The measured cost of one member on one device type."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ensemble_runtime.config import Partition


@dataclass(frozen=True, slots=True, order=True)
class Point:
    """The compute time and the peak memory (weights and working memory) of a cell at one batch size."""

    batch_size: int
    seconds: float
    memory_bytes: int
    second_bytes: int = 0
    """The memory on the second device, if the member is partitioned over a pair."""
    upload_seconds: float = 0.0
    """The host-to-device transfer time, which overlaps with other batches. It is 0 if `seconds` includes it."""
    download_seconds: float = 0.0
    """The device-to-host transfer time of the outputs."""
    context_bytes: int = 0
    """The part of `memory_bytes` that cells in the same process share."""
    further_seconds: float = 0.0
    """The additional time for each further member in a fused group. It is 0 if unknown."""
    is_unfusable: bool = False
    """Whether `further_seconds` is 0 because fusion failed at this size, and not because it was never tried."""

    @property
    def device_seconds(self) -> float:
        """The device time per batch: the longest of upload, compute and download.

        The three stages overlap, because a cell keeps three batches in flight.
        """
        return max(self.seconds, self.upload_seconds, self.download_seconds)

    @property
    def whole_seconds(self) -> float:
        """The end-to-end latency of a batch."""
        return self.upload_seconds + self.seconds + self.download_seconds

    def one_by_one(self) -> Point:
        """Return the point for a cell in its own process, where transfers do not overlap with compute."""
        return replace(self, seconds=self.whole_seconds, upload_seconds=0.0, download_seconds=0.0, context_bytes=0)


@dataclass(frozen=True, slots=True)
class Layer:
    """A layer, and the fractions of a member's time and weights that it takes with all layers that it depends on."""

    digest: str
    time: float
    weights: float


@dataclass(frozen=True, slots=True)
class TransformFacts:
    """What the profile of an ensemble's transforms holds besides its points, which count items and CPU seconds."""

    item: str
    """The item that was measured, or the reason why none was."""
    rows: float | None
    """The mean number of rows of an item, or None if only the memory was measured."""
    item_bytes: int = 0
    files: tuple[tuple[str, str], ...] = ()
    """The key and the digest of each file that the manifest does not pin."""
    shared_bytes: int = 0
    """The part of the points' memory that forked workers share. It is 0 if each loads the transforms itself."""


@dataclass(frozen=True, slots=True)
class Profile:
    """The points of one model digest, device type, precision and partition, by increasing batch size."""

    digest: str
    device_type: str
    precision: str
    points: tuple[Point, ...]
    partition: Partition | None = None
    """The partition objective on a device pair. A user-written pair profile without one applies to any objective."""
    architecture: str | None = None
    """A hash that is equal for models that can be fused, or None if unknown."""
    engine: str | None = None
    """The engines that computed the batches, separated by commas, or None if unknown."""
    transform: TransformFacts | None = None
    """Set in the profile of an ensemble's transforms."""
    layers: tuple[Layer, ...] = ()
    """A sample of a network's layers. Models that have the same digest there can share that layer."""
    shared_time: float = 0.0
    """In the profile of a fused group: the fraction of its members' time that their shared layers save."""
    has_no_layers: bool = False
    """Whether `layers` is empty because the model has none to share, and not because they were never measured."""

    @property
    def middle(self) -> Point:
        """The point at which interference is measured."""
        return self.points[len(self.points) // 2]

    def at(self, batch_size: int) -> Point | None:
        """Return the point at exactly this batch size, or None."""
        return next((p for p in self.points if p.batch_size == batch_size), None)
