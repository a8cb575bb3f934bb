"""The whole requests in a samples file, with the values between their steps. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

Tensors = Mapping[str, NDArray[Any]]
"""Arrays of shape (rows, *shape) by the manifest's tensor names. Texts are read as UTF-8 bytes, of dtype ``S``."""


@dataclass(frozen=True, slots=True)
class RowBatch:
    """Rows of one shape that the preprocessing has made."""

    inputs: Tensors
    outputs: Tensors
    """The combined outputs, and those of the members as ``OUTPUT@MEMBER``."""

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(next(iter(self.inputs.values())))

    @property
    def size(self) -> int:
        """The bytes of its tensors."""
        return count_bytes(self.inputs) + count_bytes(self.outputs)


@dataclass(frozen=True, slots=True)
class StoredRequest:
    """The inputs of one request and its results, with a batch axis. A file is uint8, beside its name."""

    inputs: Tensors
    results: Tensors
    batches: Sequence[RowBatch] = ()
    """All its rows in their order. A request without them can only be compared end to end."""

    @property
    def items(self) -> int:
        """The number of records."""
        return len(next(iter(self.inputs.values())))

    @property
    def size(self) -> int:
        """The bytes of its tensors."""
        return count_bytes(self.inputs) + count_bytes(self.results) + sum(batch.size for batch in self.batches)

    def list_row_items(self) -> list[int]:
        """Return the position of each row's record. Several records have one row each."""
        if self.items > 1:
            return list(range(self.items))
        return [0] * sum(batch.rows for batch in self.batches)


@dataclass(frozen=True, slots=True)
class ClockUse:
    """The stored values that came from code which reads the clock, and that may therefore differ later."""

    inputs: tuple[str, ...] = ()
    """Inputs of the members."""
    members: tuple[str, ...] = ()
    results: bool = False


@dataclass(frozen=True, slots=True)
class RecordCosts:
    """What `save` has measured for functions that no profile may run."""

    seconds: float
    """The CPU time of a record, without its models."""
    rows: float
    """The rows that each member gets for a record, on average."""
    memory_bytes: int = 0
    """What the records have added to the memory of the loaded program."""


@dataclass(frozen=True, slots=True)
class Provenance:
    """The steps that the stored requests apply to; see `verification.digests`."""

    transforms: str | None = None
    saved_ensemble: str | None = None
    """Only if the results are those of the user's own objects. Otherwise they are no independent reference."""
    clock: ClockUse = ClockUse()
    synthetic: tuple[int, ...] | None = None
    """The positions of the requests that `save` has invented. It is None if the file does not record them."""
    costs: RecordCosts | None = None
    """Only for functions that have side effects, or that have run on a GPU."""

    def may_be_synthetic(self, position: int) -> bool:
        """Return whether a request may not be the user's. The first one always is."""
        if self.synthetic is None:
            return self.saved_ensemble is not None and position > 0
        return position in self.synthetic


def count_bytes(tensors: Tensors) -> int:
    """Return the size of some arrays."""
    return sum(values.nbytes for values in tensors.values())
