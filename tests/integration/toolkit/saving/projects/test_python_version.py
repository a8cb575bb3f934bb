"""A project needs the Python that saved it only if it has code that no other version loads."""

from __future__ import annotations

import sys
import zipfile

import pytest

from ensemble_runtime.config.pins import select_required
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from support.projects import Project
from support.saving import read_spec

PYTHON_PIN = f"python==3.{sys.version_info.minor}"
PREDICT = "\ndef predict(record):\n    return {'y': scale(record['x'])}\n"
SCALES = {
    "source": ("", "from scaling import scale"),
    "pickled-code": (
        "import cloudpickle; cloudpickle.dump(lambda x: 2 * x, open('scale.pkl', 'wb'))",
        "import pickle\nscale = pickle.load(open('scale.pkl', 'rb'))",
    ),
    "bytecode": (
        "import os, py_compile; py_compile.compile('scaling.py', 'scaling.pyc'); os.remove('scaling.py')",
        "from scaling import scale",
    ),
}


def save_project(folder, kind):
    """Return the pins that the saved folder needs exactly."""
    preparation, loading = SCALES[kind]
    project = Project(folder / "project")
    project.write({"scaling.py": "def scale(x):\n    return 2 * x\n", "infer.py": loading + PREDICT})
    project.write_records("records.jsonl", [{"x": row + 0.5} for row in range(4)])
    project.evaluate(preparation)
    project.save(folder / "saved")
    files = read_spec(folder / "saved" / "ensemble.yaml")["transforms"][0]["files"]
    return select_required(files["functions"]["trainedWith"])


def test_project_of_source_code_loads_on_another_python(tmp_path):
    assert PYTHON_PIN not in save_project(tmp_path, "source")

    with zipfile.ZipFile(tmp_path / "saved" / "functions.zip") as archive:
        archive.extractall(tmp_path / "extracted")
    header = tmp_path / "extracted" / "header.json"
    assert PYTHON_PIN in header.read_text()
    header.write_text(header.read_text().replace(PYTHON_PIN, "python==3.8"))
    _, objects = read_archive(tmp_path / "extracted", 1)
    assert callable(objects["predict"])


@pytest.mark.parametrize("kind", ["pickled-code", "bytecode"])
def test_project_with_compiled_code_needs_its_python(tmp_path, kind):
    assert PYTHON_PIN in save_project(tmp_path, kind)
