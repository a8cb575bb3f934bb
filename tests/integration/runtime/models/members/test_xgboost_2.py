"""Files of XGBoost before 3.1 do not name their categories. `tests/compatibility` uses XGBoost 2.0 itself."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import xgboost
from threadpoolctl import threadpool_limits

from ensemble_runtime.errors import ModelInvalidError
from support.tables import init_table
from support.trees import make_table, predict, save, train

TABLE = make_table()
TABLE.loc[::11, ["city", "zone"]] = np.nan
# A leading space, as in the Adult data set.
TABLE["city"] = TABLE["city"].cat.rename_categories([" Athens", " Baku", " Bern", " Oslo"])
ROWS = Path("rows.csv")


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    TABLE.to_csv(ROWS, index=False)
    with threadpool_limits(1):
        yield


@pytest.fixture
def model(workspace) -> Any:
    """Return a classifier, and save it as `old.json` without its categories."""
    classifier = train("XGBoost", TABLE)
    saved = json.loads(classifier.get_booster().save_raw("json"))
    del saved["learner"]["gradient_booster"]["model"]["cats"]
    Path("old.json").write_text(json.dumps(saved))
    return classifier


@pytest.mark.parametrize("source", ["sample", "member"])
def test_string_and_integer_categories_are_guessed(model, source, tmp_path):
    arguments = ["--data", ROWS] if source == "sample" else [save(train("LightGBM", TABLE), tmp_path)]
    served = init_table("old.json", *arguments)
    assert served.spec.members[0].categories["zone"] == ("10", "20", "30")
    assert "guess: old.json does not name the categories of 'city'" in served.stderr
    np.testing.assert_allclose(served.predict_members(ROWS)[0], predict(model, TABLE), atol=1e-6)


def test_sample_of_some_codes_leaves_them_codes(model):
    codes = TABLE.dropna().assign(city=TABLE["city"].cat.codes, zone=TABLE["zone"].cat.codes)
    codes[codes["city"] == 1].to_csv(ROWS, index=False)
    served = init_table("old.json", "--data", ROWS)
    np.testing.assert_allclose(served.predict_members(codes)[0], predict(model, TABLE.dropna()), atol=1e-6)


def test_unknown_categories_fail_strict(model):
    with pytest.raises(ModelInvalidError, match=r"--strict.*categories of 'zone'"):
        init_table("old.json", "--strict")


def test_sample_with_too_few_categories_is_rejected(model):
    TABLE[TABLE["city"] == " Oslo"].to_csv(ROWS, index=False)
    with pytest.raises(ModelInvalidError, match=r"categories of 'city'.*--data has 1"):
        init_table("old.json", "--data", ROWS)


@pytest.mark.parametrize("name", ["new.json", "new.ubj"])
def test_newer_file_is_rejected_by_an_older_library(model, name, monkeypatch):
    model.save_model(name)
    monkeypatch.setattr(xgboost, "__version__", "2.0.3")
    with pytest.raises(ModelInvalidError, match=r"saved by XGBoost 3\.1 or newer"):
        init_table(name)
