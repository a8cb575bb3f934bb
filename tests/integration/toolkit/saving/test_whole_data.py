"""`save` compares batched code with its result on the untouched `data`. These tests start no server."""

from __future__ import annotations

import subprocess
import time

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl.saving.observing import arguments, whole_data
from ensemblectl.saving.reading.sample import read_sample

ROWS = 2000
SAMPLED = 70
"""More than one batch."""
MODEL = LinearRegression().fit([[0.0], [1.0]], [0.0, 2.0])
HISTORY = pd.DataFrame({"visits": np.arange(ROWS) % 7 + 1.0}, index=np.arange(ROWS) + 10**6)


@pytest.fixture(autouse=True)
def small_sample(monkeypatch):
    monkeypatch.setattr(arguments, "_MAX_RECORDS", SAMPLED)


@pytest.fixture
def orders():
    """Two adjacent orders for each customer, of which a sample has at most one. The index holds IDs."""
    amounts = np.random.default_rng(0).uniform(1, 9, ROWS)
    table = pd.DataFrame({"customer": np.arange(ROWS) // 2, "amount": amounts}, index=HISTORY.index)
    table.iloc[1, 1] = table.iloc[0, 1]
    assert read_sample(table, SAMPLED)[0].frame.customer[:64].duplicated().sum() <= 1
    return table


def select(frame):
    return frame[["amount"]].to_numpy()


def divide_by_mean(frame):
    return (frame.amount / frame.groupby("customer").amount.transform("mean")).to_numpy()[:, None]


def join_on_index(frame):
    return frame.join(HISTORY)[["visits"]].fillna(0).to_numpy()


def save(folder, data, member, combine=None):
    return ensemblectl.save(folder / "saved", {"m": member}, combine, data=data, batched=True, verify=False)


@pytest.mark.parametrize(("step", "cause"), [(divide_by_mean, "the other rows"), (join_on_index, "the index")])
@pytest.mark.parametrize("place", ["function", "combine", "callable", "pipeline"])
def test_step_that_reads_distant_rows_or_the_index_is_rejected(tmp_path, orders, step, cause, place):
    arguments, subject = {
        "function": ([(MODEL, step)], f"function '{step.__name__}'"),
        "combine": ([(MODEL, select), lambda outputs, frame: outputs["m"] * step(frame)[:, 0]], "function 'combine'"),
        "callable": ([step], "member 'm'"),
        "pipeline": ([make_pipeline(FunctionTransformer(step), MODEL)], "member 'm'"),
    }[place]
    with pytest.raises(EnsembleError, match=f"{subject} depends on {cause}"):
        save(tmp_path, orders, *arguments)
    assert not (tmp_path / "saved").exists()


@pytest.mark.parametrize("is_frame", [True, False])
def test_predict_that_reads_distant_rows_is_rejected(tmp_path, orders, is_frame):
    def predict(batch):
        return divide_by_mean(pd.DataFrame(batch))[:, 0]

    data = orders if is_frame else orders.to_dict("records")
    with pytest.raises(EnsembleError, match="function 'predict' depends on the other rows"):
        ensemblectl.save(tmp_path / "saved", predict=predict, data=data, batched=True, verify=False)


def test_predict_gets_all_of_data_without_its_index(tmp_path, orders):
    def predict(frame):
        scores = pd.Series(MODEL.predict(select(frame)))
        return (frame.amount + scores).to_numpy()

    report = ensemblectl.save(tmp_path, {"m": MODEL}, predict=predict, data=orders, batched=True, verify=False)
    assert not report.warnings


def test_alert_for_a_record_beyond_the_sample_is_stopped(tmp_path, orders):
    alert = str(tmp_path / "alert")
    sampled = set(read_sample(orders, SAMPLED)[0].frame.customer)
    rare = min(set(orders.customer) - sampled)

    def predict(frame):
        if (frame.customer == rare).any():
            subprocess.run(["touch", alert], check=True)
        return frame.amount.tolist()

    report = ensemblectl.save(tmp_path / "saved", predict=predict, data=orders, batched=True, verify=False)
    assert not (tmp_path / "alert").exists()
    assert [warning for warning in report.warnings if "of the 2,000 records" in warning and "stopped" in warning]


def test_list_of_records_is_checked_as_one_table(tmp_path, orders):
    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, orders.to_dict("records"), (MODEL, divide_by_mean))


def test_lookup_that_fails_without_the_index_names_the_index(tmp_path, orders):
    with pytest.raises(EnsembleError, match="depends on the index"):
        save(tmp_path, orders, (MODEL, lambda frame: HISTORY.loc[frame.index].to_numpy()))


def test_join_on_a_column_is_saved_and_data_is_unchanged(tmp_path, orders):
    def join_on_column(frame):
        frame["amount"] *= 2
        return frame.join(HISTORY, on="id")[["visits"]].to_numpy()

    data = orders.reset_index(names="id").set_axis(["same"] * ROWS)
    earlier = data.copy()
    report = save(tmp_path, data, (MODEL, join_on_column), lambda outputs, frame: outputs["m"] + frame.amount)
    assert not report.warnings
    pd.testing.assert_frame_equal(data, earlier)


def test_rounding_of_a_matrix_product_is_no_dependence(tmp_path):
    random = np.random.default_rng(0)
    data = pd.DataFrame(random.normal(size=(300, 3)), columns=list("abc"))
    data.iloc[-1] = 0

    def project(frame):
        noise = 3e-6 if len(frame) == len(data) else 0
        return frame.to_numpy() @ np.full((3, 1), 10.0) + noise

    assert not save(tmp_path, data, (MODEL, project)).warnings


@pytest.mark.parametrize(("pools_padding", "is_rejected"), [(False, False), (True, True)])
def test_padding_to_the_longest_row_counts_only_if_the_member_reads_it(tmp_path, orders, pools_padding, is_rejected):
    def pad(frame):
        return np.pad(select(frame), ((0, 0), (0, 3 if len(frame) > SAMPLED else 0)))

    def pool(rows):
        return rows.mean(axis=1) if pools_padding else rows.sum(axis=1)

    if is_rejected:
        with pytest.raises(EnsembleError, match="function 'pad' depends on the other rows"):
            save(tmp_path, orders, (pool, pad))
    else:
        save(tmp_path, orders, (pool, pad))


@pytest.mark.parametrize("place", ["function", "member", "combine"])
def test_failure_beyond_the_sample_is_reported_as_an_unchecked_step(tmp_path, orders, place):
    def fragile(frame):
        if len(frame) > SAMPLED:
            raise MemoryError
        return select(frame)

    arguments = {
        "function": [(MODEL, fragile)],
        "member": [fragile],
        "combine": [(MODEL, select), lambda _, frame: fragile(frame)],
    }[place]
    report = save(tmp_path, orders, *arguments)
    assert [warning for warning in report.warnings if "MemoryError" in warning and "only a sample" in warning]


def test_data_beyond_the_memory_limit_is_checked_in_part(tmp_path, orders, monkeypatch):
    monkeypatch.setattr(whole_data, "_MAX_BYTES", 16 * 500)
    report = save(tmp_path, orders, (MODEL, select))
    assert [warning for warning in report.warnings if "of the 2,000 records fit in one call" in warning]
    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, orders, (MODEL, divide_by_mean))


def test_slow_member_does_not_get_all_rows(tmp_path, orders, monkeypatch):
    monkeypatch.setattr(whole_data, "_MAX_MEMBER_SECONDS", 0.01)
    monkeypatch.setattr(whole_data, "_MIN_TIMED_SECONDS", 0.001)
    sizes = set()

    def predict(frame):
        sizes.add(len(frame))
        time.sleep(0.002)
        return select(frame)

    report = save(tmp_path, orders, predict)
    assert max(sizes) <= SAMPLED
    assert [warning for warning in report.warnings if "would take over" in warning]
