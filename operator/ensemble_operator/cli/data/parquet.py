"""Parquet files, by way of pyarrow."""

from __future__ import annotations

from io import BytesIO
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.documents import _to_array
from ensemble_operator.cli.data.texts import TextColumns, no_text_columns

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray


def read_parquet(raw: bytes, source: str, kept: TextColumns = no_text_columns) -> dict[str, NDArray[Any]]:
    """The columns of a file by name; lists are the further axes of an array, null is NaN.

    Raises:
        DataError: pyarrow is not installed, or it is no Parquet.
    """
    arrow, parquet = _import_pyarrow()
    try:
        table = parquet.read_table(BytesIO(raw))
    except (arrow.ArrowException, OSError) as error:
        raise DataError(f"{source}: not Parquet: {error}") from error
    return {
        name: _from_arrow_column(column, f"{source}: '{name}'", arrow, kept(name))
        for name, column in zip(table.column_names, table.columns, strict=True)
        if not name.startswith("__index_level_")  # pandas' own
    }


def _from_arrow_column(column: Any, source: str, arrow: Any, text: bool) -> NDArray[Any]:
    plain = arrow.types.is_integer(column.type) or arrow.types.is_floating(column.type)
    if plain and not text and column.null_count == 0:
        array: NDArray[Any] = column.to_numpy()
        return array
    return _to_array(column.to_pylist(), source, text)


def write_parquet(path: str, names: Sequence[str], arrays: Mapping[str, NDArray[Any]]) -> None:
    """Write a column an output, lists where a row has several values; `names` label the rows, if there are any.

    Raises:
        DataError: pyarrow is not installed.
        OSError: The file cannot be written.
    """
    arrow, parquet = _import_pyarrow()
    columns: dict[str, Any] = {"file": list(names)} if names else {}
    columns |= {name: values if values.ndim == 1 else _to_lists(values) for name, values in arrays.items()}
    parquet.write_table(arrow.table(columns), path)


def _to_lists(values: NDArray[Any]) -> list[Any]:
    """Rows as lists; those of one axis keep their datatype."""
    rows: list[Any] = list(values) if values.ndim == 2 else values.tolist()
    return rows


def _import_pyarrow() -> tuple[Any, Any]:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError as error:
        raise DataError("Parquet needs a further package: pip install 'ensemblectl[data]'") from error
    return pyarrow, pyarrow.parquet
