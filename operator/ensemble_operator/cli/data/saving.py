"""Writes answers into files of the kinds that rows are read from."""

from __future__ import annotations

import csv
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.parquet import write_parquet
from ensemble_operator.cli.output import to_json

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]


def save_outputs(file: Path, arrays: Arrays, names: Sequence[str] = ()) -> None:
    """Write outputs by the file's suffix: .csv, .tsv, .parquet, .json, .jsonl, .npy, and else .npz.

    Args:
        file: Where to.
        arrays: Outputs, rows first.
        names: Of the rows, if they have any: of the images that they were.

    Raises:
        DataError: The file cannot be written, or its kind holds less than this.
    """
    import numpy as np

    try:
        match file.suffix.lower():
            case ".csv" | ".tsv":
                _write_table(file, arrays, names, "\t" if file.suffix.lower() == ".tsv" else ",")
            case ".parquet" | ".pq":
                write_parquet(str(file), names, arrays)
            case ".json":
                labels = {"file": list(names)} if names else {}
                file.write_text(to_json(labels | {name: values.tolist() for name, values in arrays.items()}) + "\n")
            case ".jsonl" | ".ndjson":
                with file.open("w") as lines:
                    lines.writelines(to_json(row) + "\n" for row in _to_records(arrays, names))
            case ".npy":
                if len(arrays) != 1:
                    raise DataError(f"{file}: .npy holds one array, the answer has {', '.join(arrays)}; save an .npz")
                np.save(file, next(iter(arrays.values())), allow_pickle=False)
            case _:
                np.savez(file, allow_pickle=False, **dict(arrays))
    except OSError as error:
        raise DataError(f"{file}: {error.strerror or error}") from error


def _to_records(arrays: Arrays, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    for i in range(len(next(iter(arrays.values())))):
        yield ({"file": names[i]} if names else {}) | {name: values[i].tolist() for name, values in arrays.items()}


def _write_table(file: Path, arrays: Arrays, names: Sequence[str], delimiter: str) -> None:
    """A column a value, called `y`, or `y_0`, `y_1` ... where a row has several."""
    header: list[str] = ["file"] if names else []
    columns: list[Sequence[str]] = [names] if names else []
    for name, values in arrays.items():
        single = values[0].size == 1
        flat = values.reshape(len(values), -1).astype(str)
        for i, index in enumerate(product(*map(range, values.shape[1:]))):
            header.append(name if single else f"{name}_{'_'.join(map(str, index))}")
            columns.append(flat[:, i].tolist())
    with file.open("w", newline="", encoding="utf-8") as opened:
        writer = csv.writer(opened, delimiter=delimiter, lineterminator="\n")
        writer.writerow(header)
        writer.writerows(zip(*columns, strict=True))
