"""The names and the lifetime of a record's temporary files, and files within results."""

import json
from random import Random

import pytest

from ensemble_runtime.data.tables.file_values import FileContent
from ensemble_runtime.data.tables.json_values import JsonValueError
from ensemble_runtime.data.tables.value_types import restore_value
from ensemble_runtime.programs.functions.inputs.uploads import TemporaryFiles
from ensemble_runtime.programs.functions.results.http_errors import read_returned_status
from ensemble_runtime.programs.functions.results.writer import ResultDumper, ResultTooLargeError
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.value_types import describe_values

JPEG = b"\xff\xd8\xff\xe0"
ZIP = b"PK\x03\x04"
NAME_PARTS = ["/", "\\", "..", ".", "a", "é", " ", "~", "C:", "\0", "\n", "\ud800", "x" * 200, ".png"]


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return TemporaryFiles()


@pytest.mark.parametrize(
    ("content", "media_type", "sample_suffix", "suffix"),
    [
        (JPEG, "", ".png", ".jpg"),
        (JPEG, "", ".JPEG", ".JPEG"),
        (JPEG, "", ".vol", ".jpg"),
        (JPEG, "application/x-www-form-urlencoded", ".jpeg", ".jpeg"),
        (b"II*\0", "Image/TIFF; a=b", ".tiff", ".tiff"),
        (b"a,b", "text/csv", ".xlsx", ".csv"),
        (b"BMI,age\n22,40", "", ".csv", ".csv"),
        (b"unknown", "", ".png", ""),
        (b"\x1f\x8b\x08", "application/gzip", ".nii.gz", ".nii.gz"),
        (ZIP, "", ".npz", ".npz"),
        (ZIP, "", ".csv", ".zip"),
    ],
)
def test_file_without_a_name_gets_the_suffix_of_its_own_type(files, content, media_type, sample_suffix, suffix):
    assert files.provide("scan", FileContent(content, "", media_type, sample_suffix)).name == f"upload{suffix}"


def test_any_name_stays_in_a_private_folder_or_is_rejected(files, tmp_path):
    random = Random(0)
    paths = {}
    for key in range(500):
        name = "".join(random.choices(NAME_PARTS, k=random.randrange(5)))
        try:
            paths[key] = files.provide(key, FileContent(str(key).encode(), name))
        except ValueError:
            assert not name.isprintable() or len(name) > 255
    assert 100 < len(paths) < 500
    for key, path in paths.items():
        assert path.resolve().parent.parent == tmp_path.resolve()
        assert path.read_text() == str(key)
    files.close()
    assert not list(tmp_path.iterdir())


def test_files_of_a_record_are_neighbors_and_are_written_once(files):
    pair = [FileContent(b"", "scan.mhd"), FileContent(b"", "scan.raw")]
    header, voxels = files.provide("scan", pair)
    assert header.with_suffix(".raw") == voxels
    assert files.provide("scan", pair) == [header, voxels]


def test_number_of_files_has_a_limit(files, monkeypatch):
    monkeypatch.setattr("ensemble_runtime.programs.functions.inputs.uploads._MAX_FILES", 2)
    with pytest.raises(ValueError, match="at most 2 files"):
        files.provide("scans", 3 * [FileContent(b"")])


def test_mapping_of_files_accepts_no_string_under_another_key(tmp_path):
    (tmp_path / "a").touch()
    value_type = describe_values("scans", [{"t1": tmp_path / "a"}])
    with pytest.raises(ValueError, match=r"scans\.t2"):
        restore_value("scans", value_type, {"t2": str(tmp_path / "a")})


def test_sample_has_files_in_one_form(tmp_path):
    (tmp_path / "a").touch()
    with pytest.raises(SaveError, match="mixes"):
        describe_values("scans", [[tmp_path / "a"], "text"])
    with pytest.raises(SaveError, match="is not a file"):
        describe_values("scans", [[tmp_path / "missing"]])


def test_returned_files_count_towards_the_limit(tmp_path):
    path = tmp_path / "a.bin"
    path.write_bytes(b"abc" * 100)
    dumper = ResultDumper(1000)
    assert json.loads(dumper.dump({"mask": path})) == {"mask": {"b64": "YWJj" * 100, "name": "a.bin"}}
    with pytest.raises(ResultTooLargeError):
        dumper.dump(3 * [path])
    with pytest.raises(JsonValueError, match="not a file"):
        dumper.dump(tmp_path)


def test_error_names_a_file_without_its_content(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("private")
    error = read_returned_status(({"unreadable": path}, 422), may_be_text=False)
    assert json.loads(str(error)) == {"unreadable": str(path)}
