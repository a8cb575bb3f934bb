"""What a command that takes data asks for: rows as the inputs of an ensemble, whatever they came in."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.data.fitting import map_columns
from ensemble_operator.cli.data.images import ImageFolder, Pixels
from ensemble_operator.cli.data.reading import TextFormat
from ensemble_operator.cli.served_ensemble import ServedModel

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True)
class DataOptions:
    """What only the user can say of the data, where it is open."""

    columns: tuple[str, ...] = ()
    """Those of a table that count, in their order."""
    spelling: TextFormat = field(default_factory=TextFormat)
    pixels: Pixels | None = None
    resize: bool = False


def to_inputs(found: Arrays | ImageFolder, server: ServedModel, reading: DataOptions) -> tuple[Arrays, list[str]]:
    """What was read as the server's inputs, and the rows' names, if they have any.

    Raises:
        DataError: It does not fit, or it is open how.
    """
    if isinstance(found, ImageFolder):
        return found.rows(server, reading.pixels, resize=reading.resize), found.names
    return map_columns(server, found, reading.columns), []
