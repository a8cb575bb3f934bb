"""Users' pickles and generated `model.py` files name our code, and must still load after that code has moved.

`names.txt` lists each such name that any release can have stored. It only grows.
"""

from __future__ import annotations

import ast
import importlib
import io
import pickle
import pickletools
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.data.storage.named_libraries import list_named_libraries
from ensemble_runtime.migrations.names import MOVED_NAMES, migrate_name
from ensemble_runtime.models.backends.python import instantiate_class
from ensemble_runtime.models.backends.trees.sklearn import load_estimator
from ensemble_runtime.models.devices.placement import ON_CPU, load_pickle
from ensemblectl.checking.verify.references.libraries import estimators

STORED = Path(__file__).parent
NAMES = (STORED / "names.txt").read_text().split()
OWN_PACKAGES = ("ensemble_runtime", "ensemble_operator", "ensemblectl")
CREATE_PROXY = "ensemble_runtime.functions.predict.proxies:create_proxy"
"""It has no successor: the migration of release 0.8.0 loads a model in its place."""
OLD_MODULE = "ensemble_runtime_old"
NEW_MODULE = "ensemble_runtime_new"
SOURCE = """
class {name}:
    class Part:
        pass

    def __init__(self):
        self.part = self.Part()
"""


def list_pickled_names(content: bytes) -> Iterator[str]:
    """Yield the globals of a pickle. Their module and name are the last two strings, which may come from the memo."""
    memo = {}
    values = []
    for opcode, argument, _ in pickletools.genops(content):
        if opcode.name == "GLOBAL":
            yield argument.replace(" ", ":")
        elif opcode.name == "STACK_GLOBAL":
            yield ":".join(values[-2:])
        if opcode.name == "MEMOIZE":
            memo[len(memo)] = values[-1]
        elif opcode.name.endswith("PUT"):
            memo[argument] = values[-1]
        elif opcode.name.endswith("GET"):
            values.append(memo[argument])
        elif opcode.name != "FRAME":
            values.append(argument)


def list_names(file_name: str, content: bytes) -> Iterator[str]:
    if file_name.endswith(".zip"):
        archive = zipfile.ZipFile(io.BytesIO(content))
        for entry in archive.namelist():
            yield from list_names(entry, archive.read(entry))
    elif file_name.endswith(".pkl"):
        yield from list_pickled_names(content)
    elif file_name == "model.py":
        for node in ast.walk(ast.parse(content)):
            if isinstance(node, ast.ImportFrom):
                yield from (f"{node.module}:{alias.name}" for alias in node.names)


@pytest.mark.parametrize("stored", NAMES)
def test_stored_name_resolves(stored: str) -> None:
    module, name = migrate_name(*stored.split(":"))
    assert callable(getattr(importlib.import_module(module), name))


def test_every_name_of_ours_in_the_fixtures_is_listed() -> None:
    names = set()
    for file in STORED.glob("*/saved/**/*.*"):
        names.update(name for name in list_names(file.name, file.read_bytes()) if name.startswith(OWN_PACKAGES))

    assert {CREATE_PROXY, "ensemble_runtime.functions.member:SavedCallable"} <= names
    assert names - {CREATE_PROXY} <= set(NAMES)


@pytest.fixture(params=["Scaler", "Rescaler"], ids=["module moved", "class renamed"])
def moved(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[type]:
    """Write `stored.pkl` and `model.py`, which name a class. Then move that class, and return it."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    old_file = tmp_path / f"{OLD_MODULE}.py"
    old_file.write_text(SOURCE.format(name="Scaler"))
    (tmp_path / "stored.pkl").write_bytes(pickle.dumps(importlib.import_module(OLD_MODULE).Scaler()))
    (tmp_path / "model.py").write_text(f"from {OLD_MODULE} import Scaler\n\nclass Member(Scaler):\n    pass\n")

    old_file.unlink()
    del sys.modules[OLD_MODULE]
    (tmp_path / f"{NEW_MODULE}.py").write_text(SOURCE.format(name=request.param))
    importlib.invalidate_caches()
    with pytest.raises(ModuleNotFoundError), (tmp_path / "stored.pkl").open("rb") as file:
        load_pickle(file, ON_CPU)

    if request.param == "Scaler":
        monkeypatch.setitem(MOVED_NAMES, OLD_MODULE, NEW_MODULE)
    else:
        monkeypatch.setitem(MOVED_NAMES, f"{OLD_MODULE}:Scaler", f"{NEW_MODULE}:Rescaler")
    yield getattr(importlib.import_module(NEW_MODULE), request.param)
    del sys.modules[NEW_MODULE]


@pytest.mark.parametrize(
    "load",
    [
        lambda path: load_pickle(io.BytesIO(path.read_bytes()), ON_CPU),
        load_estimator,
        lambda path: estimators.load_estimator(path, allow_pickle=True),
    ],
    ids=["archive", "member", "reference"],
)
def test_pickle_finds_a_moved_class(moved: type, tmp_path: Path, load) -> None:
    loaded = load(tmp_path / "stored.pkl")
    assert (type(loaded), type(loaded.part)) == (moved, moved.Part)


def test_generated_member_imports_a_moved_class(moved: type, tmp_path: Path) -> None:
    path = tmp_path / "model.py"
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.PYTHON, allow_code=True, class_name="Member")

    assert isinstance(instantiate_class(path, "Member", lambda member_class, _: member_class()), moved)
    assert list_named_libraries([(source, path)]) == (NEW_MODULE,)
