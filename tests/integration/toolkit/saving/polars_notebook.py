"""Saves ensembles whose code uses Polars, and compares them with plain Python. `test_polars.py` runs this script."""

from __future__ import annotations

import sys
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import numpy as np
import polars as pl
from sklearn.linear_model import LinearRegression

import ensemblectl


def make_loans(rows):
    records = []
    for row in rows:
        records.append(
            {
                "id": None if row % 7 == 3 else 2**60 + row,
                "age": None if row == 25 else row,
                "income": None if row % 5 == 1 else row * 1.5,
                "is_new": None if row == 26 else row % 2 == 0,
                "grade": "ab"[row % 2],
                "city": f"city {row // 4}",
                "note": None if row % 3 else "late",
                "fee": Decimal(row) / 4,
                "day": date(2024, 1, 1 + row),
                "at": datetime(2024, 1 + row % 12, 1, 9),
                "term": timedelta(days=row),
                "rates": [0.5, float(row)],
                "payments": [{"amount": row + index, "on": date(2024, 2, 1)} for index in range(row % 3)],
            }
        )
    dtypes = {"age": pl.Int16, "grade": pl.Enum(["b", "a"]), "city": pl.Categorical, "fee": pl.Decimal(9, 2)}
    return pl.DataFrame(records).cast(dtypes).with_columns(pl.col("at").dt.replace_time_zone("Asia/Tokyo"))


def make_features(loans):
    paid = pl.col("payments").list.eval(pl.element().struct.field("amount")).list.sum()
    return loans.select(pl.col("age", "income").fill_null(0), pl.col("at").dt.hour(), paid=paid)


def apply_rule(features):
    return features.select(pl.col("paid") / 10).to_series()


def blend(outputs, loans):
    seen = [f"{loans.schema} {row}" for row in loans.rows()]
    risk = pl.Series(outputs["linear"] + outputs["rule"])
    return loans.select("id", risk=risk, seen=pl.Series(seen), detail=pl.struct("grade", "note"))


def main(folder):
    sample = make_loans(range(20))
    unseen = make_loans(range(20, 30))
    linear = LinearRegression().fit(make_features(sample), np.arange(20))
    members = {"linear": (linear, make_features), "rule": (apply_rule, make_features)}
    report = ensemblectl.save(folder / "loans", members, blend, data=sample, batched=True, verify=False)
    assert report.formats["linear"] == "SKLearn"
    assert "polars==" in report.manifest.read_text()

    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen)
    features = make_features(unseen)
    expected = blend({"linear": linear.predict(features), "rule": apply_rule(features).to_numpy()}, unseen)
    np.testing.assert_allclose(served["risk"], expected["risk"], rtol=1e-5)
    for name in ("id", "seen", "detail"):
        np.testing.assert_equal(served[name].tolist(), expected[name].to_list())

    def to_features(loan):
        return make_features(pl.DataFrame([loan], sample.schema))

    ensemblectl.save(folder / "records", {"linear": (linear, to_features)}, data=sample, verify=False)
    ensemblectl.save(folder / "direct", {"linear": linear}, data=make_features(sample), verify=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
