"""Maps the names of our code within users' pickles and generated ``model.py`` files to where that code is today."""

from __future__ import annotations

import ast
import pickle
from pathlib import Path
from typing import Any

_OLD_FUNCTIONS = "ensemble_runtime.functions"
_FUNCTIONS = "ensemble_runtime.programs.functions"
_WHOLE_FUNCTION = "ensemble_runtime.migrations.whole_function"

MOVED_NAMES: dict[str, str] = {
    "ensemble_runtime.devices.captured_models": "ensemble_runtime.models.devices.captured_models",
    f"{_OLD_FUNCTIONS}.adapters": f"{_FUNCTIONS}.pickled.adapters",
    f"{_OLD_FUNCTIONS}.archive": f"{_FUNCTIONS}.pickled.archive",
    f"{_OLD_FUNCTIONS}.captured_files": f"{_FUNCTIONS}.pickled.captured_files",
    f"{_OLD_FUNCTIONS}.keras_models": f"{_FUNCTIONS}.pickled.keras_models",
    f"{_OLD_FUNCTIONS}.member": f"{_FUNCTIONS}.pickled.member",
    f"{_OLD_FUNCTIONS}.polars_frames": f"{_FUNCTIONS}.pickled.polars_frames",
    f"{_OLD_FUNCTIONS}.predict.methods": f"{_FUNCTIONS}.predict.methods",
    f"{_OLD_FUNCTIONS}.predict.whole": f"{_FUNCTIONS}.predict.whole",
    f"{_OLD_FUNCTIONS}.project.entry": f"{_FUNCTIONS}.project.entry",
    f"{_OLD_FUNCTIONS}.signatures": f"{_FUNCTIONS}.pickled.signatures",
    f"{_OLD_FUNCTIONS}.torch_member": f"{_FUNCTIONS}.pickled.torch_member",
    f"{_OLD_FUNCTIONS}.predict.proxies:bind_method": f"{_FUNCTIONS}.predict.methods:bind_method",
    f"{_OLD_FUNCTIONS}.predict.whole:WholeFunction": f"{_WHOLE_FUNCTION}:WholeFunction",
    f"{_OLD_FUNCTIONS}.predict.whole:_File": f"{_WHOLE_FUNCTION}:_File",
    f"{_OLD_FUNCTIONS}.predict.whole:call_whole": f"{_WHOLE_FUNCTION}:call_whole",
}
"""The current place of each stored name. An entry maps ``MODULE:NAME``, or else all other names of a ``MODULE``."""


def migrate_module(module: str) -> str:
    """Return the current name of a stored module."""
    return MOVED_NAMES.get(module, module)


def migrate_name(module: str, name: str) -> tuple[str, str]:
    """Return the current module and name of a stored function, class or attribute of a class."""
    outer_name, dot, attribute = name.partition(".")
    moved = MOVED_NAMES.get(f"{module}:{outer_name}")
    if moved is None:
        return migrate_module(module), name
    new_module, _, new_name = moved.partition(":")
    return new_module, new_name + dot + attribute


def parse_source(source: bytes, filename: str = "model.py") -> ast.Module:
    """Parse a ``model.py``, with the current names in its top-level imports. The line numbers stay."""
    tree = ast.parse(source, filename)
    statements: list[ast.stmt] = []
    for statement in tree.body:
        if isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
            statements += [_migrate_import(statement, statement.module, alias) for alias in statement.names]
        else:
            statements.append(statement)
    tree.body = statements
    return tree


def _migrate_import(statement: ast.ImportFrom, stored_module: str, alias: ast.alias) -> ast.ImportFrom:
    module, name = migrate_name(stored_module, alias.name)
    if name != alias.name:
        alias = ast.copy_location(ast.alias(name, alias.asname or alias.name), alias)
    return ast.copy_location(ast.ImportFrom(module, [alias], 0), statement)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(*migrate_name(module, name))


def load_with_joblib(path: Path) -> Any:
    """Load the trusted pickle of an estimator.

    The unpickler of joblib cannot map names. Only `save` stores ours, and it writes plain pickles.
    """
    import joblib

    try:
        return joblib.load(path)
    except (ImportError, AttributeError) as error:
        if "ensemble_runtime" not in str(error):
            raise
    with path.open("rb") as file:
        return _Unpickler(file).load()
