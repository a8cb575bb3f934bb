"""The libraries that a file names, and which of them are imported before a fork."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
import zipfile

import pytest
from packaging.version import Version

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.named_libraries import list_named_libraries

CODE = ModelSource.model_construct(allow_code=True)


def write_zip(path, entries):
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in entries.items():
            archive.writestr(name, content)
    return path


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ({"header.json": json.dumps({"modules": ["pyod.models.knn", "json", "pip.__main__"]})}, ("pyod.models.knn",)),
        ({"header.json": json.dumps({"pins": ["scikit-learn==1.9.1", "python==3.11"]})}, ("sklearn",)),
        ({"model.py": "'Text.'\nimport os, cv2\nos.environ['A'] = '1'\nimport torch"}, ("cv2",)),
        ({"model.py": "from PIL import Image\nimport datasets\nimport torch", "datasets.py": ""}, ("PIL",)),
        ({"header.json": "[1]"}, ()),
        ({"model.py": "import"}, ()),
    ],
    ids=["saved", "saved by 0.7.0", "variable", "own module", "other header", "invalid"],
)
def test_archive_names_its_libraries(entries, expected, tmp_path):
    assert list_named_libraries([(CODE, write_zip(tmp_path / "m.zip", entries))]) == expected


@pytest.mark.parametrize(("name", "expected"), [("model.py", ("torch",)), ("trees.json", ()), ("40328c04", ())])
def test_only_a_script_is_parsed(name, expected, tmp_path):
    cached = tmp_path / "download"
    cached.write_text("import torch")
    source = ModelSource.model_construct(uri=f"s3://models/{name}", allow_code=True)

    assert list_named_libraries([(source, cached)]) == expected


def test_file_names_nothing_without_its_opt_in(tmp_path):
    archive = write_zip(tmp_path / "m.zip", {"model.py": "import torch"})
    pickled = tmp_path / "m.pkl"
    pickled.write_bytes(pickle.dumps(Version("1")))
    untrusted = ModelSource.model_construct()

    assert list_named_libraries([(untrusted, archive), (untrusted, pickled)]) == ()
    assert "packaging.version" in list_named_libraries([(ModelSource.model_construct(allow_pickle=True), pickled)])


def test_only_installed_packages_that_survive_a_fork_are_imported(tmp_path):
    modules = {
        "installed/plain": "",
        "installed/threaded": "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()",
        "installed/reading": "file = open(__file__)",
        "installed/crashing": "import os; os.abort()",
        "installed/keras": "",
        "installed/wrapper": "import keras",
        "own": "",
    }
    (tmp_path / "installed" / "plain-1.dist-info").mkdir(parents=True)
    for name, code in modules.items():
        (tmp_path / f"{name}.py").write_text(code)
    names = ["absent", *(name.removeprefix("installed/") for name in modules)]
    script = f"""
import sys
from ensemble_runtime.util.processes.shared_imports import preload_libraries
sys.path[:0] = [".", "installed"]
preload_libraries({names})
print(*sys.modules.keys() & {names})
"""

    assert subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, text=True).split() == ["plain"]
