"""Maps parsed data, such as table columns or images, to the inputs of an ensemble."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from ensemble_runtime.data.tables.columns import map_columns
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.files import Sources, TextFormat, read_selected
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.sources import read_identified_columns
from ensemblectl.util.choices import PixelRange
from ensemblectl.util.messages import note

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]


FILE_IDS_MESSAGE = "--id: images and other files are identified by their file names; remove it"


@dataclass(frozen=True)
class DataOptions:
    """The user's options for interpreting a data file."""

    columns: tuple[str, ...] = ()
    """The table columns to use, in order."""
    text_format: TextFormat = field(default_factory=TextFormat)
    pixels: PixelRange | None = None
    resize: bool = False


def read_inputs(sources: Sources, server: ServedModel, options: DataOptions) -> tuple[Arrays, list[str]]:
    """Read the columns or images that a model needs, and return its inputs with the row names, if any.

    Raises:
        DataError: The data is malformed or does not match the inputs, or the mapping is ambiguous.
    """
    schema = TableSchema(server.inputs, options.columns, cache(note))
    parsed = read_selected(sources, schema, options.text_format)
    if isinstance(parsed, ImageFolder):
        return to_inputs(parsed, server, options)
    return convert_table(schema, server.inputs, parsed), []


def read_identified_inputs(
    sources: Sources, server: ServedModel, options: DataOptions, id_column: str
) -> tuple[Arrays, NDArray[Any]]:
    """Read a table's inputs, and its ID column as strings with the spelling of the file.

    Raises:
        DataError: As `read_inputs`, or the table lacks the column.
    """
    if isinstance(sources, ImageFolder):
        raise DataError(FILE_IDS_MESSAGE)
    schema = TableSchema(server.inputs, options.columns, cache(note), ids=[id_column])
    columns, ids = read_identified_columns(sources, schema, options.text_format, cache(note))
    return convert_table(schema, server.inputs, columns), to_object_array(ids)


def to_inputs(parsed: Arrays | ImageFolder, server: ServedModel, options: DataOptions) -> tuple[Arrays, list[str]]:
    """Convert parsed data into the model's inputs, and return them with the row names, if any.

    Raises:
        DataError: The data does not match the inputs, or the mapping is ambiguous.
    """
    if isinstance(parsed, ImageFolder):
        return parsed.rows(server, options.pixels, resize=options.resize), parsed.names
    return map_columns(server.inputs, parsed, options.columns, note), []
