"""The synthetic records of `save` never crash it, hang it or print anything."""

from __future__ import annotations

import logging
import os
import sys
import time
import warnings
import zipfile
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pytest
from dateutil import tz
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.inputs.record_arguments import Items
from ensemble_runtime.programs.functions.layout import EnsembleLayout
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from ensemblectl.saving.checking import remedies
from ensemblectl.saving.checking.check import ServerCheckError
from ensemblectl.saving.running import prober
from support.saving import read_spec

MODEL = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
NUMBERS = pd.DataFrame({"x": [1.0, 2.0, 4.0]})


def save(folder, function, data, combine=None, model=MODEL, **options):
    options = {"verify": False, **options}
    return ensemblectl.save(folder / "saved", {"m": (model, function)}, combine, data=data, **options)


def fill_number(record):
    return np.nan_to_num(np.array([[record["x"]]], float), posinf=0)


def test_labels_are_not_lengthened_to_documents(tmp_path):
    lengths = set()

    def measure(record):
        lengths.add(len(record["code"]))
        return np.array([[len(record["code"])]])

    save(tmp_path, measure, pd.DataFrame({"code": ["A", "AB", "A"]}))
    assert max(lengths) < 1000


def test_labels_that_are_tokenized_get_the_tokenizers_limit(tmp_path):
    def tokenize(record):
        return np.array([[len(word) for word in record["code"].split()[:300]]])

    report = save(tmp_path, tokenize, pd.DataFrame({"code": ["A", "AB", "A"]}), model=lambda rows: rows.sum(axis=1))
    assert "maxLength: 300" in report.manifest.read_text()


def test_truncated_texts_are_not_probed_at_lengths_that_exhaust_a_tokenizer(tmp_path):
    lengths = set()

    def tokenize(record):
        words = record["text"].split()
        lengths.add(len(words))
        return np.array([list(map(len, words[:512]))])

    data = pd.DataFrame({"text": ["a text", "a longer text"]})
    report = save(tmp_path, tokenize, data, model=lambda rows: rows.sum(axis=1))
    assert "maxLength: 512" in report.manifest.read_text()
    assert max(lengths) <= 4000


def test_function_that_hangs_on_a_long_text_is_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(prober, "_FIRST_LIMIT_SECONDS", 0.2)

    def measure(record):
        if len(record["text"]) > 10_000:
            time.sleep(3600)
        return np.array([[len(record["text"])]])

    report = save(tmp_path, measure, [{"text": "a short text"}, {"text": "another one"}])
    assert [warning for warning in report.warnings if "too slow on" in warning]


def test_only_the_output_for_records_of_data_reaches_the_user(tmp_path, capsys, caplog):
    def complain(record):
        kind = "real" if record["text"] in ("a text", "another text") else "synthetic"
        warnings.warn(kind, stacklevel=1)
        logging.getLogger("notebook").error(kind)
        print(kind)
        if not record["text"]:
            sys.exit(1)
        return np.array([[len(record["text"])]])

    with pytest.warns(UserWarning, match="real") as caught:
        save(tmp_path, complain, [{"text": "a text"}, {"text": "another text"}])
    assert "synthetic" not in {str(warning.message) for warning in caught}
    assert set(capsys.readouterr().out.split()) == {"real"}
    assert "synthetic" not in caplog.messages


def add_axis_if_large(rows):
    """No rule can combine its outputs, which differ in their number of axes."""
    return rows if rows.max() > 5 else rows[:, 0]


def test_output_of_another_structure_for_a_longer_tensor_is_a_warning(tmp_path):
    report = save(
        tmp_path, lambda record: np.array([[record["x"].sum()]]), [{"x": np.ones(3)}], model=add_axis_if_large
    )
    assert [warning for warning in report.warnings if "another size" in warning and "member 'm'" in warning]


def test_output_of_another_structure_for_a_missing_value_is_a_warning(tmp_path):
    report = save(tmp_path, lambda record: np.nan_to_num([[record["x"]]], nan=9), NUMBERS, model=add_axis_if_large)
    assert [warning for warning in report.warnings if "missing values" in warning and "member 'm'" in warning]


def test_result_of_another_structure_for_a_missing_value_is_json(tmp_path):
    def summarize(outputs, record):
        return {"sum": outputs["m"][0]} | ({"is_missing": True} if record["x"] is None else {})

    report = save(tmp_path, fill_number, NUMBERS, summarize)
    (output,) = read_spec(report.manifest)["transforms"][0]["options"]["outputs"]
    assert (output["name"], output["encoding"]) == ("prediction", "JSON")


def test_synthetic_record_that_the_server_does_not_reproduce_is_a_warning(tmp_path):
    def add_process_id(outputs, record):
        return outputs["m"][0] + (os.getpid() if record["x"] is None else 0)

    report = save(tmp_path, fill_number, NUMBERS, add_process_id, verify=True)

    assert [warning for warning in report.warnings if "other results than plain Python for synthetic" in warning]
    assert len(read_samples(report.manifest.with_suffix(".samples.npz")).requests) == report.records == len(NUMBERS)


@pytest.mark.parametrize("records", [[0], [1, 3], []], ids=["real", "both", "no start"])
def test_failure_on_a_record_of_data_remains_an_error(tmp_path, monkeypatch, records):
    def fail(*_):
        raise ServerCheckError("differs", records)

    monkeypatch.setattr(remedies, "verify_in_new_process", fail)
    with pytest.raises(EnsembleError, match="differs"):
        save(tmp_path, fill_number, NUMBERS, verify=True)


def make_times(zone):
    return pd.DataFrame({"at": pd.date_range("2024-03-09", periods=3, freq="17h", tz=zone)})


@pytest.mark.parametrize(
    ("data", "hour"),
    [
        (make_times("America/New_York"), 8),
        (make_times("UTC"), 12),
        (make_times(tz.tzoffset(None, 3600)), 13),
        (make_times("Asia/Tokyo").convert_dtypes(dtype_backend="pyarrow"), 21),
        ([{"at": datetime(2024, 1, day, tzinfo=ZoneInfo("Europe/Paris"))} for day in (1, 2)], 14),
        ([{"at": datetime(2024, 1, day, tzinfo=timezone(timedelta(hours=-3)))} for day in (1, 2)], 9),
    ],
    ids=["named", "utc", "offset", "arrow", "records", "records with an offset"],
)
def test_functions_get_timestamps_in_the_time_zone_of_data(tmp_path, data, hour):
    report = save(tmp_path, lambda record: np.array([[record["at"].hour]]), data)
    assert [warning for warning in report.warnings if "time zone" in warning]

    layout, _ = read_archive(zipfile.Path(report.manifest.parent / "functions.zip"), 1)
    record = EnsembleLayout.model_validate_json(layout).record
    for text, expected in ((b"2024-07-01T12:00:00+00:00", hour), (b"2024-07-01T05:00:00", 5)):
        items = Items(record, {record.columns[0].tensor: np.array([[text]])})
        assert items.make_record()["at"].hour == expected
        assert items.make_frame()["at"].dt.hour[0] == expected


def test_time_zone_that_a_server_cannot_restore_is_rejected(tmp_path):
    with pytest.raises(EnsembleError, match="column 'at': its time zone has no IANA name"):
        save(tmp_path, lambda record: np.array([[record["at"].hour]]), make_times("dateutil/Europe/Paris"))
