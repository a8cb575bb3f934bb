"""Functions that `save` pickles around those of the user, so their names and arguments are stored data. Pure."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from ensemble_runtime.config.transforms.functions import LIST_KEY
from ensemble_runtime.data.tables.file_values import map_paths
from ensemble_runtime.programs.functions.results.conversion import split_result
from ensemble_runtime.programs.functions.results.row_order import check_row_order

TEXT_KEY = "text"
"""The key of each string, if `data` is a list of strings."""
FILE_KEY = "file"
"""The key of each file, if `data` is a folder of files."""
FILE_FORMS = {
    "path": "its `pathlib.Path`",
    "name": "its path as a string",
    "bytes": "its content as bytes",
    "record": f'a record with its `pathlib.Path` under "{FILE_KEY}"',
}
"""The arguments that a function may expect for such a file, with their descriptions."""


def forward_record(record: Any) -> Any:
    """Stand in for a preprocessing function that runs in the member. It takes a record or a DataFrame."""
    # Within an object, a record is always serialized, so that none of its values is taken for a constant or for rows.
    return SimpleNamespace(record=dict(record)) if isinstance(record, dict) else record


def preprocess_forwarded(function: Callable[[Any], Any], forwarded: Any) -> Any:
    """Call a preprocessing function on the result of `forward_record`."""
    return function(forwarded.record if isinstance(forwarded, SimpleNamespace) else forwarded)


class TextFunction:
    """A function whose last argument is a string or a list of strings, because `data` is such a list."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.__name__ = getattr(function, "__name__", type(function).__name__)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TextFunction) and other.function == self.function

    def __hash__(self) -> int:
        return hash(self.__name__)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        *others, records = arguments
        if isinstance(records, dict):
            return self.function(*others, records[TEXT_KEY], **keywords)
        if isinstance(records, list):
            return self.function(*others, [record[TEXT_KEY] for record in records], **keywords)
        return self.function(*others, records[TEXT_KEY].tolist(), **keywords)


def call_with_lists(function: Callable[..., Any], records: Any, **keywords: Any) -> Any:
    """Call `predict` with a bare list, or with several if it is batched, because `data` has such records."""
    if isinstance(records, list):
        return function([record[LIST_KEY] for record in records], **keywords)
    return function(records[LIST_KEY], **keywords)


def list_texts(texts: str | list[str]) -> list[str]:
    """Stand in for the preprocessing function of a model that takes strings."""
    return texts if isinstance(texts, list) else [texts]


def zip_columns(function: Callable[..., Any], outputs: Any, frame: Any, **keywords: Any) -> list[tuple[Any, ...]]:
    """Call a batched function that returns a tuple of columns, and return a tuple for each record."""
    result = function(outputs, frame, **keywords)
    if frame.index.is_monotonic_increasing:  # `save` also passes `data` with its own index
        check_row_order(result, len(frame))
    columns = [split_result(column, len(frame)) for column in result]
    return list(zip(*columns, strict=True))


def call_without_gradients(function: Callable[..., Any], argument: Any, **keywords: Any) -> Any:
    """Call `predict` as a notebook does that has switched gradients off. That setting belongs to its thread."""
    import torch

    with torch.no_grad():
        return function(argument, **keywords)


def call_with_file(function: Callable[..., Any], form: str, records: Any, **keywords: Any) -> Any:
    """Call a project's function with a file in one of `FILE_FORMS`, or with several if it is batched."""

    def convert(record: Any) -> Any:
        path = record[FILE_KEY]
        return {"path": path, "name": str(path), "record": record}.get(form) or path.read_bytes()

    return function(list(map(convert, records)) if isinstance(records, list) else convert(records), **keywords)


def call_with_file_names(function: Callable[..., Any], keys: tuple[str, ...], records: Any, **keywords: Any) -> Any:
    """Call a project's function with the names of some files as strings, because `data` has them so."""
    spell_paths = partial(map_paths, convert=str)

    def convert(record: Any) -> Any:
        return {key: spell_paths(value) if key in keys else value for key, value in record.items()}

    if hasattr(records, "assign"):
        return function(
            records.assign(**{key: records[key].map(spell_paths) for key in keys if key in records}), **keywords
        )
    return function(list(map(convert, records)) if isinstance(records, list) else convert(records), **keywords)
