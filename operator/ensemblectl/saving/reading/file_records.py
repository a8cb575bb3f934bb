"""Passes the files of records to a project's function in the form that it expects."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pandas

from ensemble_runtime.data.tables.file_values import Keys, map_leaves
from ensemble_runtime.programs.functions.inputs.record_arguments import is_null
from ensemble_runtime.programs.functions.pickled.adapters import (
    FILE_FORMS,
    FILE_KEY,
    call_with_file,
    call_with_file_names,
)
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.data.readers.json_layouts import transpose_records
from ensemblectl.util.messages import format_names

_NUMBER_TYPES = frozenset((int, float, bool, type(None)))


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
    located = {}
    named_keys = []
    for key, values in _list_columns(data).items():
        names_by_place = _list_names(values)
        folders_by_place = {}
        for place, names in names_by_place.items():
            folder = next(filter(partial(_are_files, names), folders), None)
            if folder is not None:
                folders_by_place[place] = folder
        if folders_by_place:
            located[key] = [map_leaves(value, partial(_locate, folders_by_place)) for value in values]
        if any(isinstance(names_by_place[place][0], str) for place in folders_by_place):
            named_keys.append(key)
    arguments = FileArguments(named_keys=tuple(named_keys))
    if not located:
        return data, arguments
    if isinstance(data, pandas.DataFrame):
        return data.assign(**{key: to_object_array(cells) for key, cells in located.items()}), arguments
    records = []
    for row, record in enumerate(data):
        records.append({**record, **{key: paths[row] for key, paths in located.items() if key in record}})
    return records, arguments


def _list_columns(data: Any) -> dict[Any, list[Any]]:
    """Return the values under each key of a DataFrame or of records, and nothing for other data."""
    if isinstance(data, pandas.DataFrame):
        return {key: list(values) for key, values in data.items()}
    are_records = isinstance(data, list | tuple) and all(isinstance(record, Mapping) for record in data)
    return transpose_records(data) if are_records else {}


def _list_names(values: Sequence[Any]) -> dict[Keys, list[Any]]:
    """Return all that may name a file in a column, by the keys that lead to it. A file may be optional or nested."""
    names: dict[Keys, list[Any]] = {}

    def add_name(place: Keys, value: Any) -> Any:
        if not _is_absent(value):
            names.setdefault(place, []).append(value)
        return value

    if not _NUMBER_TYPES.issuperset(map(type, values)):
        map_leaves(values, add_name)
    return names


def _is_absent(value: Any) -> bool:
    return is_null(value) or (isinstance(value, str) and not value)


def _locate(folders: Mapping[Keys, Path], place: Keys, value: Any) -> Any:
    return folders[place] / value if place in folders and not _is_absent(value) else value


def _are_files(values: Sequence[Any], folder: Path) -> bool:
    if not all(isinstance(value, str | Path) for value in values):
        return False
    return all(map(os.path.isfile, map(folder.joinpath, values)))  # `Path.is_file` raises for a name that is too long


def list_sent_files(data: Any) -> list[Path]:
    """Return the files within the result of `locate_files`."""
    paths: list[Path] = []
    for values in _list_columns(data).values():
        for names in _list_names(values).values():
            paths += [name for name in names if isinstance(name, Path)]
    return paths
