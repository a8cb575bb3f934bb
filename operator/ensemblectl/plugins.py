"""Everything that an integration imports. The names in `__all__` are stable; the modules that define them are not."""

from __future__ import annotations

import tempfile
from pathlib import Path

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config.transforms.registry import list_transform_types
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions
from ensemblectl.checking.evaluate.evaluator import EvaluatorResult
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.served_items import ServedItems, compare_results
from ensemblectl.data.file_layout import FileLayout, Item, Mask
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.importers.base import ImportedEnsemble, ImportedMembers, Importer, ImportRequest
from ensemblectl.importing.init.importers.registry import find_importer
from ensemblectl.importing.init.imports import import_ensembles
from ensemblectl.importing.init.manifest import render_spec
from ensemblectl.running.local.models import fetch_transform_file
from ensemblectl.util.integration_registry import Integration, load_hook

__all__ = [
    "EvaluateOptions",
    "EvaluatorResult",
    "FileLayout",
    "ImportRequest",
    "ImportedEnsemble",
    "ImportedMembers",
    "Importer",
    "Integration",
    "Item",
    "Mask",
    "MemberCheck",
    "ServedItems",
    "check_integration",
    "compare_results",
    "fetch_transform_file",
]


def check_integration(name: str, saved: Path | None = None) -> None:
    """Check the hooks of a registered integration. It starts no server; test a reference with `ensemblectl verify`.

    Args:
        saved: A file or folder for the importer to convert. It is trusted to run code.

    Raises:
        AssertionError: The integration violates its contract.
        EnsembleError: A hook cannot be loaded, the import fails, or its manifest is invalid.
    """
    importer = load_hook("importer", name)
    reference = load_hook("reference", name)
    layout = load_hook("layout", name)
    evaluator = load_hook("evaluator", name)
    assert importer is None or isinstance(importer, Importer), "the importer must be an Importer"
    assert reference is None or callable(reference), "the reference must be a function"
    assert layout is None or isinstance(layout, FileLayout), "the layout must be a FileLayout"
    assert evaluator is None or callable(evaluator), "the evaluator must be a function"
    if reference or layout or evaluator:
        assert name in list_transform_types(), f"the hooks never apply, because no transform has the type {name}"

    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        for path in (folder, folder / "missing"):
            assert importer is None or not importer.recognize(path), "the importer recognizes an unrelated path"
        if saved is None:
            return
        assert importer is not None and find_importer(saved) is importer, f"`init` does not choose it for {saved}"
        with import_ensembles([str(saved)], folder, Hints(allow_pickle=True), options=()) as imports:
            assert all(Path(file).is_file() for file in imports.arguments), "the importer returns a missing file"
            if imports.ensemble is not None:
                load_manifest(render_spec("imported", imports.ensemble.spec), folder=scratch)
