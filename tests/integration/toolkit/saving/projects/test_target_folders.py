"""A package that `pip install --target` has written is a library, although its folder has an arbitrary name."""

from __future__ import annotations

import zipfile

import pytest

from support.projects import Project

pytestmark = pytest.mark.timeout(900)

RECORDS = [{"x": row / 4} for row in range(6)]
PACKAGE = {
    "acme_rates/__init__.py": """
        import json, pathlib
        def get_rate():
            return json.loads(pathlib.Path(__file__).with_name("rates.json").read_text())["rate"]
        """,
    "acme_rates/rates.json": '{"rate": 3}',
    "acme_rates-1.5.dist-info/METADATA": "Name: acme-rates\nVersion: 1.5\n",
    "acme_rates-1.5.dist-info/RECORD": """
        acme_rates/__init__.py,,
        acme_rates/rates.json,,
        acme_rates-1.5.dist-info/METADATA,,
        acme_rates-1.5.dist-info/RECORD,,
        """,
}
INFER = """
    import acme_rates, offsets
    def predict(record):
        return {"price": acme_rates.get_rate() * record["x"] + offsets.OFFSET}
    """


def write_project(root, packages, monkeypatch):
    """Write a project, and a folder on PYTHONPATH with an installed package."""
    Project(packages).write(PACKAGE)
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=":")
    project = Project(root, {"HOME": str(root.parent)})
    project.write({"infer.py": INFER, "offsets.py": "OFFSET = 1"})
    project.write_records("records.jsonl", RECORDS)
    return project


def test_package_in_the_home_folder_is_pinned_and_none_of_its_files_is_needed(tmp_path, monkeypatch):
    project = write_project(tmp_path / "home/project", tmp_path / "home/libraries", monkeypatch)

    report = project.save(tmp_path / "saved")

    assert "the server matches plain Python on 6 records" in report
    assert "could not hide" not in report
    with zipfile.ZipFile(tmp_path / "saved/project/stored.zip") as archive:
        stored = archive.read("index.json").decode()
    assert "offsets.py" in stored
    assert "acme_rates" not in stored
    manifest = (tmp_path / "saved/ensemble.yaml").read_text()
    assert "acme-rates==1.5" in manifest
    assert "acme_rates" not in manifest


def test_project_that_is_itself_the_target_is_still_hidden_from_the_check(tmp_path, monkeypatch):
    root = tmp_path / "home/project"
    project = write_project(root, root, monkeypatch)
    # A path that is not a literal is not relocated, so a server cannot find this file.
    opening = f"open(bytes.fromhex('{bytes(root / 'offset.txt').hex()}').decode())"
    project.write({"offset.txt": "1", "offsets.py": f"OFFSET = int({opening}.read())"})

    done = project.try_save(tmp_path / "saved")

    assert done.returncode != 0
    assert "offset.txt" in done.stderr
