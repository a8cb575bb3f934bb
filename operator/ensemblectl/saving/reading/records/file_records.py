"""Passes the files of records to a project's function in the form that it expects."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pandas

from ensemble_runtime.functions.adapters import FILE_FORMS, FILE_KEY, call_with_file, call_with_file_names
from ensemblectl.data.readers.json_layouts import transpose_records
from ensemblectl.messages import format_names


@dataclass(frozen=True)
class FileArguments:
    """The form in which the function gets its files."""

    form: str | None = None
    """If each record is one file: a key of `FILE_FORMS`."""
    named_keys: tuple[str, ...] = ()
    """The keys under which `data` has the names of files as strings."""

    def list_candidates(self) -> list[FileArguments]:
        """Return the forms to try, the usual one first."""
        return [self] if self.form is None else [replace(self, form=form) for form in FILE_FORMS]

    def wrap(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return a function of records whose files are `Path` objects."""
        if self.form is not None:
            return partial(call_with_file, function, self.form)
        return partial(call_with_file_names, function, self.named_keys) if self.named_keys else function

    def describe_guesses(self) -> Iterator[str]:
        """Yield a warning for each guess."""
        if self.form is not None:
            yield f"each file of `data` is a record, and the function gets {FILE_FORMS[self.form]}"
        if self.named_keys:
            yield (
                f"{format_names(self.named_keys)}: holds the names of files, so clients send such a file, and the "
                "function gets the name of a temporary copy"
            )


def describe_file_records(paths: Sequence[Path]) -> tuple[list[dict[str, Path]], FileArguments]:
    """Return a record for each file."""
    return [{FILE_KEY: path} for path in paths], FileArguments(form=next(iter(FILE_FORMS)))


def locate_files(data: Any, folders: Sequence[Path]) -> tuple[Any, FileArguments]:
    """Return records or a DataFrame with an absolute `Path` for each file. A name is relative to one of `folders`."""
    columns = _list_columns(data)
    located = {}
    for key, values in columns.items():
        folder = next(filter(partial(_are_files, values), folders), None)
        if folder is not None:
            located[key] = [folder / value for value in values]
    arguments = FileArguments(named_keys=tuple(key for key in located if isinstance(columns[key][0], str)))
    if not located:
        return data, arguments
    if isinstance(data, pandas.DataFrame):
        return data.assign(**located), arguments
    records = []
    for row, record in enumerate(data):
        records.append({**record, **{key: paths[row] for key, paths in located.items()}})
    return records, arguments


def _list_columns(data: Any) -> dict[Any, list[Any]]:
    """Return the values under each key of a DataFrame or of records, and nothing for other data."""
    if isinstance(data, pandas.DataFrame):
        return {key: list(values) for key, values in data.items()}
    are_records = isinstance(data, list | tuple) and all(isinstance(record, Mapping) for record in data)
    return transpose_records(data) if are_records else {}


def _are_files(values: Sequence[Any], folder: Path) -> bool:
    if not values or not all(isinstance(value, str | Path) for value in values):
        return False
    return all(map(os.path.isfile, map(folder.joinpath, values)))  # `Path.is_file` raises for a name that is too long


def list_sent_files(data: Any) -> list[Path]:
    """Return the files within the result of `locate_files`."""
    values = chain.from_iterable(_list_columns(data).values())
    return [value for value in values if isinstance(value, Path)]
