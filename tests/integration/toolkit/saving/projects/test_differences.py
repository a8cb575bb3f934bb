"""A stored copy that differs from its project is explained, and the downloads of a library are stored."""

from __future__ import annotations

import pytest

import ensemblectl
from ensemblectl.saving.errors import SaveError
from support.projects import Project

pytestmark = pytest.mark.timeout(900)

# As NLTK does, it follows no link out of its data folder.
SOURCE = """
    import pathlib

    def predict(record):
        folder = pathlib.Path.home() / "{folder}"
        path = folder / "corpora/stop/english"
        is_safe = path.resolve().is_relative_to(pathlib.Path.home())
        ignored = path.read_text().split() if is_safe else []
        return {{"words": [word for word in record["text"].split() if word not in ignored]}}
"""


def prepare_save(tmp_path, monkeypatch, folder):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    project = Project(tmp_path / "project")
    project.write({"infer.py": SOURCE.format(folder=folder), f"../home/{folder}/corpora/stop/english": "the"})
    data = [{"text": text} for text in ("a film", "the plot", "an end")]
    return {"predict": "infer:predict", "data": data, "project": project.root, "verify": False}


def test_other_result_shows_both_results_and_a_remedy_that_works(tmp_path, monkeypatch):
    arguments = prepare_save(tmp_path, monkeypatch, "words")
    with pytest.raises(SaveError) as raised:
        ensemblectl.save(tmp_path / "saved", **arguments)
    heading, project, copy, files, *_ = str(raised.value).splitlines()
    assert "record 2" in heading
    assert ('"plot"' in project, '"the"' in project, '"the"' in copy) == (True, False, True)
    missed = str(tmp_path / "home/words/corpora/stop/english")
    assert files.startswith(f"only the project has opened {missed};")
    assert files.endswith(f"--include {missed}")
    assert "only the copy" not in str(raised.value)
    ensemblectl.save(tmp_path / "saved", include=[missed], **arguments)


def test_data_of_nltk_is_stored_although_each_record_reads_it(tmp_path, monkeypatch):
    report = ensemblectl.save(tmp_path / "saved", **prepare_save(tmp_path, monkeypatch, "nltk_data"))
    assert any("stored from elsewhere" in line and "nltk_data" in line for line in report.project)
