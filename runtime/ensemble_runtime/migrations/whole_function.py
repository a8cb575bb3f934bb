"""Serves the folders of release 0.8.0 in which `predict` is also the only member. Their pickles name these objects.

`call_whole` stands in for `predict` in the worker, and calls the `WholeFunction` once. Arguments and results
travel within an object, so that they are serialized whatever their structure is.
"""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any

logger = logging.getLogger(__name__)

_ERROR_CLASSES = (KeyError, ValueError, RuntimeError)
"""The status of a request depends on these. The last one stands for any other."""


@dataclass
class _File:
    """A member may run in another pod than the record's temporary file."""

    content: bytes
    suffix: str


# A serialized value has the name of its class, and the stored rows must equal those that a worker makes today.
_File.__module__ = "ensemble_runtime.functions.predict.whole"


class WholeFunction:
    """The model of the member."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        self._function = function

    def __call__(self, request: SimpleNamespace) -> SimpleNamespace:
        """Return the result or the exception, because one bad record is no failure of the member."""
        with ExitStack() as files:
            argument = _map_cells(request.argument, _File, lambda file: _write_file(file, files))
            try:
                return SimpleNamespace(result=self._function(argument), error=None)
            except Exception as error:  # the user's code may raise anything
                logger.warning("function 'predict' raised an exception", exc_info=error)
                return SimpleNamespace(result=None, error=_describe_error(error))

    def call_directly(self, argument: Any) -> Any:
        """Call the function in this process."""
        return self._function(argument)


def call_whole(model: WholeFunction, argument: Any) -> Any:
    """Return the function's result for a record, a list of records or a DataFrame."""
    response = model(SimpleNamespace(argument=_map_cells(argument, PurePath, _read_file)))
    if response is None:  # its result cannot be serialized
        return model.call_directly(argument)
    if response.error is not None:
        kind, message = response.error
        raise _ERROR_CLASSES[kind](message)
    return response.result


def _describe_error(error: Exception) -> tuple[int, str]:
    if isinstance(error, KeyError) and error.args:
        return _ERROR_CLASSES.index(KeyError), str(error.args[0])
    if isinstance(error, ValueError):
        return _ERROR_CLASSES.index(ValueError), str(error)
    return _ERROR_CLASSES.index(RuntimeError), f"{type(error).__name__}: {error}"


def _map_cells(argument: Any, cls: type, convert: Callable[[Any], Any]) -> Any:
    """Return the argument with each value of a class converted. A file has a key or a column of its own."""
    if isinstance(argument, list):
        return [_map_cells(record, cls, convert) for record in argument]
    if isinstance(argument, dict):
        return {key: convert(value) if isinstance(value, cls) else value for key, value in argument.items()}
    names = [name for name, value in argument.iloc[0].items() if isinstance(value, cls)]
    return argument.assign(**{name: argument[name].map(convert) for name in names}) if names else argument


def _read_file(path: Path) -> _File:
    suffixes = path.suffixes[-2:] if path.suffix == ".gz" else path.suffixes[-1:]
    return _File(path.read_bytes(), "".join(suffixes))


def _write_file(file: _File, files: ExitStack) -> Path:
    folder = files.enter_context(tempfile.TemporaryDirectory(prefix="ensembles-item-"))
    path = Path(folder, "item").with_name(f"item{file.suffix}")  # it rejects a suffix with a separator
    path.write_bytes(file.content)
    return path
