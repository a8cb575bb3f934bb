"""Collects what all pickles of one `save` hold and need, and rejects their credentials."""

from __future__ import annotations

import dis
import os
import zipfile
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import FunctionType
from typing import Any

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.credentials import CredentialScan
from ensemblectl.saving.packing.outside import OpenedFiles, select_user_files
from ensemblectl.saving.packing.user_code import list_names, read_source_lines, walk_code
from ensemblectl.saving.packing.variables import classify_variables
from ensemblectl.saving.reading.project import UsedPaths, Variables
from ensemblectl.util.messages import format_names

_MAX_LISTED = 20
_MAX_PATH_CHARACTERS = 4096


class Captures:
    """The findings about the functions and the members."""

    def __init__(self, included: Collection[str] = ()) -> None:
        self.included = included
        """The names of the credentials that the user wants to be stored."""
        self.modules: set[str] = set()
        """Those that the pickles name."""
        self.files = OpenedFiles()
        self.paths = self.files.paths
        """Those that the code has opened, and its texts that may be paths."""
        self.builds_sets = False
        self._texts: set[str] = set()
        self._reads_environment = False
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
            for constant in code.co_consts:
                constants += constant if isinstance(constant, tuple | frozenset) else [constant]
            self.builds_sets |= any(map(_is_building_set, dis.get_instructions(code)))
        place = f"a literal in {function.__name__}"
        for constant in constants:
            self._credentials.add_value(constant, place)
        for lines in read_source_lines([function]).values():
            self._credentials.add_source("".join(lines.values()), place)

        texts = {str(value) for value in (*constants, *variables.values()) if isinstance(value, str | Path)}
        # These reveal the files that a cache or a compiled library hides from `record_opened_files`.
        for text in texts:
            if len(text) < _MAX_PATH_CHARACTERS and Path(text).suffix:
                self.paths.add(text)
        self._texts |= texts
        self._reads_environment |= not list_names(function).isdisjoint({"environ", "getenv"})

    def list_credentials(self) -> list[str]:
        """Return the name or the place of each credential that the user has not included."""
        return sorted(self._credentials.list_names().difference(self.included))

    def check_credentials(self) -> None:
        """Raise `SaveError` if a pickle holds a credential."""
        if names := self.list_credentials():
            raise SaveError(
                f"{format_names(names, _MAX_LISTED)}: got what looks like a secret, which the folder would hold; read "
                f"it from `os.environ` within the function, or store it with include={names[:_MAX_LISTED]}"
            )

    def check_wheel(self, path: Path) -> None:
        """Raise `SaveError` if a file in the wheel of an editable package holds a credential."""
        with zipfile.ZipFile(path) as wheel:
            for entry in wheel.infolist():
                name = entry.filename
                if name in self.included or ".dist-info/" in name:
                    continue
                with wheel.open(entry) as file:
                    line = self._credentials.find_line(file, Path(name).suffix)
                if line is not None:
                    raise SaveError(
                        f"{name}, line {line}: got what looks like a secret, in a package that the folder would hold; "
                        f"read it from an environment variable, or store it with include={[name]}"
                    )

    def select_variables(self) -> Variables:
        """Return the environment variables that the code names. One function may pass the name to another."""
        names = self._texts.intersection(os.environ) if self._reads_environment else set()
        return classify_variables({name: os.environ[name] for name in names})

    def list_files(self, records: Iterable[Mapping[Any, object]]) -> list[str]:
        """Return the files that the code uses, apart from those of the records, which clients send."""
        return sorted(map(str, select_user_files(self.paths) - _list_sent_files(records)))

    def describe_paths(self, records: Iterable[Mapping[Any, object]]) -> UsedPaths:
        """Return the unstored paths that a server uses."""
        return self.files.describe(_list_sent_files(records))

    def describe_files(self, records: Sequence[Mapping[Any, object]]) -> list[str]:
        """Return a warning if the code uses further files, which a replica cannot require."""
        declared = {*self.describe_paths(records).external, *(str(Path(path).absolute()) for path in self.files.writes)}
        files = [file for file in self.list_files(records) if file not in declared]
        if not files:
            return []
        return [
            f"your code uses files that are not stored: {format_names(files, _MAX_LISTED)}; to include one, read it "
            "into a variable outside the function, or mount it at an absolute path with `placement.volumes`"
        ]


def _list_sent_files(records: Iterable[Mapping[Any, object]]) -> set[Path]:
    sent: set[Path] = set()
    for record in records:
        sent.update(value.absolute() for value in record.values() if isinstance(value, Path))
    return sent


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
