"""Saved functions get files as scripts do: by name, in lists and as optional keys. They may also return files."""

import json
from base64 import b64decode, b64encode
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import requests
from PIL import Image
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemblectl import Ensemble
from support.projects import Project
from support.saving import post_record, predict_concurrently, serve
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(900)

TIFF = b"II*\x00 pixels"


def upload(content, name=None):
    return {"b64": b64encode(content).decode(), "name": name}


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    """Its result depends on the names of the sample's files, so the checks of `save` and `up` need them."""
    project = Project(tmp_path_factory.mktemp("photos"))
    project.write({"infer.py": "def predict(path):\n    return {'name': path.name, 'size': len(path.read_bytes())}"})
    (project.root / "photos").mkdir()
    for index in range(2):
        Image.new("L", (4, 4 + index)).save(project.root / f"photos/eye {index}.png")
    project.save(project.root.parent / "photos-out/saved", data="photos")
    with serve(project.root.parent / "photos-out/saved/ensemble.yaml") as (url, _):
        yield project, url


@pytest.mark.parametrize(
    ("query", "headers", "name"),
    [
        ("", {"Content-Type": "image/jpeg"}, "upload.jpg"),
        ("", {"Content-Type": "image/tiff"}, "upload.tif"),
        ("", {"Content-Type": "application/octet-stream"}, "upload.tif"),
        ("?filename=Left%20Eye.TIFF", {"Content-Type": "image/tiff"}, "Left Eye.TIFF"),
        ("?filename=1e3", {}, "1e3"),
        ("", {"Content-Disposition": 'attachment; filename="left.tiff"'}, "left.tiff"),
        ("", {"Content-Disposition": "attachment; filename=a.tif; filename*=UTF-8''%C5%93il.tif"}, "œil.tif"),
    ],
)
def test_body_keeps_its_name_or_gets_the_suffix_of_its_type(photos, query, headers, name):
    response = requests.post(f"{photos[1]}/v1/models/saved:predict{query}", TIFF, headers=headers, timeout=60)
    assert response.json()["predictions"] == [{"name": name, "size": len(TIFF)}]


def test_json_and_tensors_name_each_file(photos):
    assert predict_concurrently(photos[1], [upload(TIFF, "a.tiff")])[0]["name"] == "a.tiff"
    tensor = {"name": "file", "datatype": "BYTES", "shape": [2], "data": 2 * [upload(TIFF)["b64"]]}

    def send(names):
        inputs = [tensor | {"parameters": {"filename": names}}]
        return requests.post(f"{photos[1]}/v2/models/saved/infer", json={"inputs": inputs}, timeout=60)

    assert send(["a.tiff", ""]).json()["outputs"][0]["data"] == ["a.tiff", "upload.tif"]
    assert send(["a.tiff"]).status_code == 400
    assert send("a" * 256).status_code == 400


def test_predict_sends_the_names(photos, tmp_path):
    project, url = photos
    done = project.run("-m", "ensemblectl", "predict", url, "--data", "photos", "--save", tmp_path / "out.jsonl")
    assert done.returncode == 0, done.stderr
    results = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    assert [result["name"] for result in results] == ["eye 0.png", "eye 1.png"]


@pytest.fixture(scope="module")
def patients(tmp_path_factory):
    """It gets names as strings, and returns a file whose name all workers use."""
    project = Project(tmp_path_factory.mktemp("patients"))
    source = """
        import os
        from pathlib import Path

        def predict(record):
            paths = record["scans"] + ([record["mask"]] if record.get("mask") else [])
            assert all(isinstance(path, str) for path in paths)
            report = Path("report.txt")
            report.write_text("".join(open(path).read() for path in paths) * record.get("copies", 1))
            return {"names": " ".join(map(os.path.basename, paths)), "reports": [report]}
    """
    project.write({"infer.py": source} | {f"patients/{index}.vol": str(index) for index in range(3)})
    records = [
        {"scans": ["patients/0.vol", "patients/1.vol"], "mask": "patients/2.vol"},
        {"scans": ["patients/1.vol"], "mask": None},
        {"scans": ["patients/2.vol", "patients/0.vol"]},
    ]
    project.write_records("records.jsonl", records)
    project.save(project.root.parent / "patients-out/saved")
    with serve(project.root.parent / "patients-out/saved/ensemble.yaml") as (url, _):
        yield project, url


def test_files_may_be_in_a_list_or_optional(patients):
    scans = [upload(b"a", "t1.nii"), upload(b"b", "t1.nii"), upload(b"c")]
    records = [{"scans": scans, "mask": upload(b"d", "mask.nii")}, {"scans": scans[:1], "mask": None}, {"scans": []}]
    assert predict_concurrently(patients[1], records) == [
        {"names": "t1.nii t1.nii upload.vol mask.nii", "reports": [upload(b"abcd", "report.txt")]},
        {"names": "t1.nii", "reports": [upload(b"a", "report.txt")]},
        {"names": "", "reports": [upload(b"", "report.txt")]},
    ]


def test_each_client_gets_its_own_returned_file(patients):
    contents = [str(index).encode() for index in range(64)]
    results = predict_concurrently(patients[1], [{"scans": [upload(content)]} for content in contents])
    assert [b64decode(result["reports"][0]["b64"]) for result in results] == contents


def test_string_is_never_a_path_on_the_server(patients):
    project, url = patients
    path = str(project.root / "patients/0.vol")
    for record in ({"scans": [path]}, {"scans": path}, {"scans": {path: upload(b"")}}, {"scans": [], "mask": path}):
        response = post_record(url, record)
        assert response.status_code == 400
        assert "b64" in response.json()["error"]


def test_returned_file_has_a_limit(patients):
    response = post_record(patients[1], {"scans": [upload(b"x")], "mask": None, "copies": 13 * 2**20})
    assert response.status_code == 500
    log = patients[0].root.parent / "patients-out/saved/ensemble.log"
    request_id = response.json()["error"].split()[-1]
    wait_for(lambda: request_id in log.read_text(), "the request in the log")  # `up` forwards it
    assert [line for line in log.read_text().splitlines() if request_id in line and "MiB" in line]


def write_scans(folder):
    paths = [folder / f"{index}.vol" for index in range(3)]
    for index, path in enumerate(paths):
        path.write_text("x" * (index + 1))
    return paths


def test_live_function_gets_nested_paths_and_returns_one_beside_them(tmp_path):
    def stamp(record):
        first = record["study"]["scans"][0]
        stamped = first.with_suffix(".out")
        stamped.write_text(first.read_text() + (record["mask"].name if record["mask"] else ""))
        return stamped

    paths = write_scans(tmp_path)
    data = [{"study": {"scans": paths[:2]}, "mask": paths[2]}, {"study": {"scans": paths[1:2]}, "mask": None}]
    report = ensemblectl.save(tmp_path / "saved", predict=stamp, data=data)
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(data)["prediction"].tolist()
    assert served == [upload(b"x2.vol", "0.out"), upload(b"xx", "1.out")]


def test_vectorized_function_gets_the_files_of_each_record(tmp_path):
    def measure(frame):
        return [
            f"{scan.name} {len(scan.read_bytes())} {isinstance(mask, Path) and mask.read_text()}"
            for scan, mask in zip(frame["scan"], frame["mask"], strict=True)
        ]

    paths = write_scans(tmp_path)
    data = pd.DataFrame({"scan": paths[:2], "mask": [paths[2], None]})
    report = ensemblectl.save(tmp_path / "saved", predict=measure, data=data, batched=True, verify=False)
    records = [{"scan": upload(b"a" * size, "a.vol"), "mask": upload(b"m")} for size in (1, 2)]
    scans = {"name": "scan", "datatype": "BYTES", "shape": [2], "data": [each["scan"]["b64"] for each in records]}
    masks = {"name": "json", "datatype": "BYTES", "shape": [2, 1], "data": 2 * [json.dumps(upload(b"m"))]}
    with serve(report.manifest) as (url, _):
        as_json = requests.post(f"{url}/invocations", json={"instances": records}, timeout=60).json()
        as_tensors = requests.post(f"{url}/v2/models/saved/infer", json={"inputs": [scans, masks]}, timeout=60).json()
    assert as_json["predictions"] == ["a.vol 1 m", "a.vol 2 m"]
    assert as_tensors["outputs"][0]["data"] == ["upload.vol 1 m", "upload.vol 2 m"]


@pytest.mark.parametrize("batched", [False, True])
def test_preprocessing_gets_a_list_of_files(tmp_path, batched):
    def measure(scans):
        return [float(sum(len(path.read_bytes()) for path in scans))]

    def preprocess(sent):
        return np.array(list(map(measure, sent["scans"])) if batched else [measure(sent["scans"])])

    paths = write_scans(tmp_path)
    data = [{"scans": paths[:2]}, {"scans": paths[2:]}, {"scans": paths}]
    members = {"double": (LinearRegression().fit([[0], [1]], [0, 2]), preprocess)}
    report = ensemblectl.save(tmp_path / "saved", members=members, data=data, batched=batched, verify=False)
    with serve(report.manifest) as (url, _):
        results = predict_concurrently(url, [{"scans": [upload(b"abc"), upload(b"de")]}])
    assert np.ravel(results) == pytest.approx([10])
