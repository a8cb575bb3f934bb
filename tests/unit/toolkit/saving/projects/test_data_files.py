"""`data` gives the same records from each kind of file."""

from __future__ import annotations

import gzip
import json

import pandas as pd
import pytest

from ensemble_runtime.errors import DataError
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.target import parse_target
from ensemblectl.saving.reading.data_files import read_data
from ensemblectl.saving.reading.file_records import locate_files

RECORDS = [
    {"town": "Köln", "rooms": 3, "area": 71.5, "day": "2024-03-01"},
    {"town": "Bonn", "rooms": 1, "area": None, "day": "2024-03-02"},
]
LINES = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS)
TABLE = pd.DataFrame(RECORDS)
FILES = {
    "a.jsonl": LINES.encode(),
    "bom.jsonl": ("\ufeff" + LINES.replace("\n", "\r\n\r\n")).encode(),
    "wide.jsonl": LINES.encode("utf-16"),
    "lines.json": LINES.encode(),
    "a.jsonl.gz": gzip.compress(LINES.encode()),
    "a.json": json.dumps(RECORDS, indent=2).encode(),
    "request.json": json.dumps({"instances": RECORDS}).encode(),
    "a.csv": TABLE.to_csv(index=False).encode(),
    "excel.csv": TABLE.to_csv(index=False, sep=";", decimal=",").encode("utf-8-sig"),
    "a.parquet": TABLE.set_axis([7, 3]).to_parquet(),
}


@pytest.mark.parametrize("name", FILES)
def test_file_gives_the_records_that_a_client_would_send(tmp_path, name):
    (tmp_path / name).write_bytes(FILES[name])
    assert json.dumps(read_data(tmp_path / name, is_batched=False).records) == json.dumps(RECORDS)


def test_folder_holds_records_or_else_the_files_to_send(tmp_path):
    for name in ("json/1.json", "json/2.json", "sounds/a.wav", "sounds/b/c.WAV", "sounds/README.md", "sounds/.hidden"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(json.dumps(RECORDS[0]))
    assert read_data(tmp_path / "json", is_batched=False).records == [RECORDS[0]] * 2
    sounds = read_data(tmp_path / "sounds", is_batched=False)
    assert (sounds.records, [path.name for path in sounds.paths]) == (None, ["a.wav", "c.WAV"])


@pytest.mark.parametrize(("content", "cause"), [("", "no records"), (LINES + "{'a': 1}\n", "line 3")])
def test_bad_file_names_its_fault(tmp_path, content, cause):
    (tmp_path / "a.jsonl").write_text(content)
    with pytest.raises(DataError, match=cause):
        read_data(tmp_path / "a.jsonl", is_batched=False)


def test_names_of_files_become_uploads_and_the_function_still_gets_strings(tmp_path):
    (tmp_path / "a.wav").touch()
    records, arguments = locate_files([{"clip": "a.wav", "note": "b.wav"}], [tmp_path])
    assert records == [{"clip": tmp_path / "a.wav", "note": "b.wav"}]
    assert arguments.wrap(dict)(records[0]) == {"clip": str(tmp_path / "a.wav"), "note": "b.wav"}


@pytest.mark.parametrize(
    "target", ["app.infer:model.predict", "src/app/infer.py:model.predict", r" src\app\infer.py : model.predict() "]
)
def test_function_is_named_by_its_module_or_its_file(tmp_path, target):
    (tmp_path / "src/app").mkdir(parents=True)
    (tmp_path / "src/app/__init__.py").touch()
    (tmp_path / "src/app/infer.py").touch()
    entry = parse_target(target, tmp_path)
    assert (str(entry), str(tmp_path / "src") in entry.import_paths) == ("app.infer:model.predict", True)


@pytest.mark.parametrize("target", ["infer", "infer.py", "missing.py:predict", ":predict"])
def test_malformed_name_is_rejected(tmp_path, target):
    with pytest.raises(SaveError, match="predict: "):
        parse_target(target, tmp_path)
