"""What a member takes of a device, where only a share of the rows reaches it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class MemberCost:
    """Seconds of a device that a member takes."""

    row: float
    batch: float = 0.0
    """For each batch, however small."""
    size: int = 1
    """Rows of a full batch."""

    def of(self, share: float) -> float:
        """For a row that comes in, of which this share reaches the member: the batches of few are smaller."""
        return share * self.row + self.batch * (share / max(1.0, share * self.size)) if share else 0.0
