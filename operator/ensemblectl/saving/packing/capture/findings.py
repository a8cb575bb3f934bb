"""Collects what all pickles of one `save` hold and need, and turns it into warnings."""

from __future__ import annotations

import dis
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from types import FunctionType
from typing import Any

from ensemblectl.messages import format_names
from ensemblectl.saving.packing.capture.credentials import CredentialScan
from ensemblectl.saving.packing.capture.outside import select_user_files
from ensemblectl.saving.packing.user_code import list_names, walk_code

_MAX_LISTED = 20
_MAX_PATH_CHARACTERS = 4096


class Captures:
    """The findings about the functions and the members."""

    def __init__(self) -> None:
        self.modules: set[str] = set()
        """Those that the pickles name."""
        self.paths: set[str] = set()
        """Those that the code has opened, and its texts that may be paths."""
        self.builds_sets = False
        self._variables: set[str] = set()
        self._credentials = CredentialScan(os.environ)

    def add_object(self, obj: object) -> None:
        """Inspect an object that is pickled, without those that it refers to."""
        if isinstance(obj, dict):
            self._credentials.add_variables(obj)
        elif isinstance(obj, str):
            self._credentials.add_value(obj, "a text in a collection")

    def add_function(self, function: FunctionType) -> None:
        """Inspect a function that is pickled with its code."""
        variables = _read_variables(function)
        self._credentials.add_variables(variables)
        constants: list[object] = []
        for code in walk_code(function.__code__):
            constants += code.co_consts
            self.builds_sets |= any(map(_is_building_set, dis.get_instructions(code)))
        for constant in constants:
            self._credentials.add_value(constant, f"a literal in `{function.__name__}`")

        texts = {str(value) for value in (*constants, *variables.values()) if isinstance(value, str | Path)}
        # These reveal the files that a cache or a compiled library hides from `record_opened_files`.
        for text in texts:
            if len(text) < _MAX_PATH_CHARACTERS and Path(text).suffix:
                self.paths.add(text)
        if not list_names(function).isdisjoint({"environ", "getenv"}):
            self._variables |= texts.intersection(os.environ) - {"_"}

    def list_warnings(self) -> list[str]:
        """Describe the credentials and the environment variables, by their names only."""
        warnings = []
        if credentials := sorted(self._credentials.list_names()):
            warnings.append(
                f"{format_names(credentials, _MAX_LISTED)}: stored in the folder, and may be a credential; if so, "
                "remove it, or read it from `os.environ` within the function"
            )
        if self._variables:
            warnings.append(
                f"{format_names(sorted(self._variables), _MAX_LISTED)}: your code reads this from the environment, "
                "which is not stored; in a cluster, set it in `placement.env`"
            )
        return warnings

    def list_files(self, records: Iterable[Mapping[Any, object]]) -> list[str]:
        """Return the files that the code uses, apart from those of the records, which clients send."""
        sent: set[Path] = set()
        for record in records:
            sent.update(value.absolute() for value in record.values() if isinstance(value, Path))
        return sorted(map(str, select_user_files(self.paths) - sent))

    def describe_files(self, records: Iterable[Mapping[Any, object]]) -> list[str]:
        """Return a warning if there are any such files."""
        files = self.list_files(records)
        if not files:
            return []
        return [
            f"your code uses files that are not stored: {format_names(files, _MAX_LISTED)}; to include one, read it "
            "into a variable outside the function, or mount it at an absolute path with `placement.volumes`"
        ]


def _is_building_set(instruction: dis.Instruction) -> bool:
    is_constructor = instruction.opname == "LOAD_GLOBAL" and instruction.argval in ("set", "frozenset")
    return is_constructor or instruction.opname == "BUILD_SET"


def _read_variables(function: FunctionType) -> dict[Any, Any]:
    """Return the globals, the closure and the default arguments of a function."""
    code = function.__code__
    variables = {name: function.__globals__[name] for name in list_names(function) if name in function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # a cell may be empty
            variables[name] = cell.cell_contents
    parameters = reversed(code.co_varnames[: code.co_argcount])
    variables.update(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    return variables | (function.__kwdefaults__ or {})


_current: ContextVar[Captures | None] = ContextVar("captures", default=None)


@contextmanager
def collect_captures() -> Iterator[Captures]:
    """Yield the findings about every pickle that is written in the block, by the writer of any format."""
    captures = Captures()
    token = _current.set(captures)
    try:
        yield captures
    finally:
        _current.reset(token)


def get_captures() -> Captures:
    """Return the findings that are being collected, or new ones outside `collect_captures`."""
    return _current.get() or Captures()
