"""The built-in integrations pass the conformance check, and broken ones do not."""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest

from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.init.importers import registry
from ensemblectl.plugins import check_integration
from ensemblectl.util.integration_registry import INTEGRATIONS

PLUGIN = """
from ensemblectl.plugins import *

GREEDY = Importer("anything", lambda path: True, print)
BLIND = Importer("nothing", lambda path: False, print)
NO_SPEC = Importer("a file", lambda path: path.is_file(), lambda request: ImportedEnsemble({"members": []}))
NO_FILE = Importer("a file", lambda path: path.is_file(), lambda request: ImportedMembers([request.path / "a"]))
"""


@pytest.mark.parametrize("name", INTEGRATIONS.list_names())
def test_builtin_integration_conforms(name: str) -> None:
    check_integration(name)


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ("Integration", "instance of Integration"),
        ("Integration(importer='broken:ABSENT')", "cannot load the importer of integration 'Broken'"),
        ("Integration(importer='builtins:print')", "must be an Importer"),
        ("Integration(layout='builtins:print')", "must be a FileLayout"),
        ("Integration(reference='broken:BLIND')", "reference must be a function"),
        ("Integration(evaluator='broken:BLIND')", "evaluator must be a function"),
        ("Integration(reference='builtins:print')", "no transform has the type Broken"),
        ("Integration(importer='broken:GREEDY')", "unrelated path"),
        ("Integration(importer='broken:BLIND')", "does not choose"),
        ("Integration(importer='broken:NO_SPEC')", "spec.members"),
        ("Integration(importer='broken:NO_FILE')", "missing file"),
    ],
)
def test_broken_integration_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, declaration: str, message: str
) -> None:
    module = tmp_path / "broken.py"
    module.write_text(f"{PLUGIN}\nINTEGRATION = {declaration}")
    monkeypatch.syspath_prepend(tmp_path)
    entry_point = EntryPoint("Broken", "broken:INTEGRATION", INTEGRATIONS.group)
    monkeypatch.setitem(INTEGRATIONS._entry_points, "Broken", {entry_point})
    monkeypatch.setattr(registry, "list_importers", registry.list_importers.__wrapped__)  # without its cache

    with pytest.raises((AssertionError, EnsembleError), match=message):
        check_integration("Broken", module)
    del sys.modules["broken"]


@pytest.mark.lengthy
def test_cli_starts_without_importing_an_integration() -> None:
    code = "import sys, ensemblectl.cli.main; print(*sys.modules)"
    assert ".integrations" not in subprocess.check_output([sys.executable, "-c", code], text=True)
