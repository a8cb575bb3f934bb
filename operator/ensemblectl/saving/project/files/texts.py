"""Reads the source files and the configurations of a project, and finds the files and variables that they name.

A later record may take a branch that the sample has not, so what the code names counts as well as what it has used.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from ensemblectl.saving.packing.credentials import MAX_CONFIGURATION_CHARACTERS
from ensemblectl.saving.project.files.rules import is_credential

_MAX_BYTES = 2**20
# fmt: off
_SUFFIXES = frozenset((
    "", ".py", ".sh", ".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".properties", ".gin", ".xml", ".txt",
    ".md", ".rst", ".ipynb", ".tf", ".tfvars",
))
# fmt: on
_WORD = re.compile(r"[\w./*-]+")
_INTERPOLATED_VARIABLE = re.compile(r"\$\{?(?:[\w.]*env:)?(\w+)")
_ENVIRONMENT_READERS = frozenset(("environ", "getenv"))
_APPEND_MODE = re.compile(r"a[bt+]{0,2}")
_SETTINGS_CLASS = "BaseSettings"


def read_text(path: Path) -> str | None:
    """Return the content of a small source file or configuration, or None for any other file."""
    is_text = path.suffix.lower() in _SUFFIXES or is_credential(Path(path.name))
    try:
        content = path.read_bytes() if is_text and path.stat().st_size < _MAX_BYTES else None
    except OSError:  # such as a folder
        return None
    return None if content is None or b"\0" in content else content.decode(errors="surrogateescape")


def _list_appended_literals(module: ast.Module) -> Iterator[str]:
    """Yield the strings from which calls such as `open(path, "a")` and `to_csv(path, mode="a")` get their paths."""
    assigned = defaultdict[str, list[ast.AST]](list)
    pending: list[ast.AST] = []
    for node in ast.walk(module):
        if isinstance(node, ast.Assign):
            for target in node.targets:
                assigned[ast.unparse(target)].append(node.value)
        elif isinstance(node, ast.AnnAssign) and node.value is not None:
            assigned[ast.unparse(node.target)].append(node.value)
        elif isinstance(node, ast.Call) and _has_append_mode(node):
            # In `path.open("a")`, the path is the object.
            pending.append(node.func if not node.args or _is_append_mode(node.args[0]) else node.args[0])
    while pending:
        for node in ast.walk(pending.pop()):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value
            elif isinstance(node, ast.Name | ast.Attribute):
                pending += assigned.pop(ast.unparse(node), [])


def _has_append_mode(call: ast.Call) -> bool:
    modes = [keyword.value for keyword in call.keywords if keyword.arg == "mode"]
    if getattr(call.func, "id", None) == "open" or getattr(call.func, "attr", None) == "open":
        modes += call.args
    return any(map(_is_append_mode, modes))


def _is_append_mode(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and _APPEND_MODE.fullmatch(str(node.value)) is not None


@dataclass
class Mentions:
    """The words of some texts."""

    literals: set[str] = field(default_factory=set)
    """The strings of the code, and the words of the configurations."""
    identifiers: set[str] = field(default_factory=set)
    """The names that the code imports or calls."""
    paths: set[str] = field(default_factory=set)
    """The last part of each literal, and the parts of each imported module's name."""
    appended: set[str] = field(default_factory=set)
    """The last part of each literal that the code passes to a call with the mode "a", directly or in a variable."""
    _fields: set[str] = field(default_factory=set)
    _interpolated: set[str] = field(default_factory=set)

    def add_files(self, paths: Iterable[Path]) -> None:
        """Add those that are texts."""
        for path in paths:
            text = read_text(path) or ""
            if path.suffix == ".py":
                with suppress(SyntaxError, ValueError):
                    self._add_code(ast.parse(text))
            elif len(text) <= MAX_CONFIGURATION_CHARACTERS:
                self._add_literals(_WORD.findall(text))
                self._interpolated.update(_INTERPOLATED_VARIABLE.findall(text))

    def add_modules(self, paths: Iterable[Path]) -> None:
        """Add those that are Python code."""
        self.add_files(path for path in paths if path.suffix == ".py")

    def _add_code(self, module: ast.Module) -> None:
        self.appended.update(PurePath(literal).name for literal in _list_appended_literals(module))
        for node in ast.walk(module):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                words = [word for word in _WORD.findall(node.value) if PurePath(word).suffix]  # of a command line
                self._add_literals([node.value, *words])
                self._interpolated.update(_INTERPOLATED_VARIABLE.findall(node.value))
            elif isinstance(node, ast.alias):
                self.paths.update(node.name.split("."))
                self.identifiers.add(node.name)
            elif isinstance(node, ast.ImportFrom):
                self.paths.update((node.module or "").split("."))
            elif isinstance(node, ast.Attribute):
                self.identifiers.add(node.attr)
            elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                self._fields.add(node.target.id.lower())

    def _add_literals(self, literals: Collection[str]) -> None:
        self.literals.update(literals)
        for literal in literals:
            name = literal.rstrip("/*").rpartition("/")[2]
            self.paths.add(name.removeprefix("*"))
            self.paths.update(name.split(".")[:-1])  # a stem, or the modules before the name of a class
            if "*" in literal:
                self.paths.update(literal.split("/"))

    def names_file(self, path: PurePath) -> bool:
        """Return whether a text names a file, its suffix or one of its folders. The path is relative."""
        imports_by_name = path.suffix == ".py" and "import_module" in self.identifiers
        names = {*path.parts, path.stem, path.suffix} - {""}
        return imports_by_name or not self.paths.isdisjoint(names)

    def list_variables(self, names: Iterable[str]) -> Iterator[str]:
        """Yield those of some environment variables that the code may read."""
        reads_environment = not self.identifiers.isdisjoint(_ENVIRONMENT_READERS)
        # pydantic-settings reads a field from the variable of its name, in any case, and after any `env_prefix`.
        has_settings = _SETTINGS_CLASS in self.identifiers
        prefixes = ["", *(literal.lower() for literal in self.literals if literal.endswith("_"))]
        for name in names:
            is_literal = name in self.literals and (reads_environment or has_settings)
            key = name.lower().partition("__")[0]
            is_field = has_settings and any(key.removeprefix(prefix) in self._fields for prefix in prefixes)
            if is_literal or is_field or name in self._interpolated:
                yield name

    def loads_dotenv(self) -> bool:
        """Return whether the code reads a `.env` file only for defaults of its environment variables."""
        has_loader = not self.identifiers.isdisjoint(("load_dotenv", _SETTINGS_CLASS))
        return has_loader and "dotenv_values" not in self.identifiers
