"""A `DMatrix`, a `Pool` and `inplace_predict` reach the engines, and always have the outcome of their library."""

from functools import partial

import numpy as np
import pandas as pd
import pytest
import xgboost
from catboost import CatBoostClassifier, CatBoostRegressor, Pool
from scipy.sparse import csr_matrix
from xgboost import DMatrix

import ensemblectl
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.programs.functions.predict.native_inputs import unpack_native_input
from ensemble_runtime.programs.functions.predict.router import RecordCalls
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.projects import Project
from support.routed_calls import OneEngine, SavedCalls, assert_same_outcome, find_outcome
from support.saving import allow_rounding, predict_concurrently, read_spec, serve, sum_metric, wait_for_engines

pytestmark = [IGNORE_LIBRARY_WARNINGS, pytest.mark.timeout(600)]

NAMES = ["age", "dose", "weight", "color"]
ROUNDS = 12


def draw_rows(seed, count):
    """Return features with NaN, zeros and the marker -999. The last one is 0, 1 or 2."""
    random = np.random.default_rng(seed)
    rows = random.normal(size=(count, len(NAMES)))
    is_odd = random.random(rows.shape) < 0.3
    rows[is_odd] = random.choice([np.nan, 0.0, -999.0], is_odd.sum())
    rows[:, -1] = random.integers(0, 3, count)
    return rows


def to_frame(rows):
    return pd.DataFrame(rows, columns=NAMES)


def to_categories(rows, order=("blue", "green", "red")):
    colors = np.array(["blue", "green", "red"])[rows[:, -1].astype(int)]
    return to_frame(rows).assign(color=pd.Categorical(colors, order))


TRAINING = draw_rows(0, 400)
TARGETS = np.nan_to_num(TRAINING, nan=2).clip(-3, 3) @ [1, -2, 1, 1]


def train_booster(data, targets=TARGETS, **parameters):
    matrix = DMatrix(data, targets, enable_categorical=True)
    return xgboost.train({"nthread": 1, "max_depth": 3} | parameters, matrix, ROUNDS)


def train_models():
    frame = to_frame(TRAINING)
    settings = {"iterations": ROUNDS, "depth": 3, "verbose": 0, "allow_writing_files": False, "thread_count": 1}
    return {
        "named": train_booster(frame, TARGETS > 0, objective="binary:logistic"),
        "unnamed": train_booster(TRAINING),
        "classes": train_booster(frame, np.digitize(TARGETS, [-1, 2]), objective="multi:softprob", num_class=3),
        "rounds": train_booster(frame),
        "inplace": train_booster(frame),
        "inplace-categories": train_booster(to_categories(TRAINING)),
        "pool": CatBoostClassifier(**settings).fit(frame, TARGETS > 0),
        "unnamed-pool": CatBoostRegressor(**settings).fit(TRAINING, TARGETS),
    }


USUAL_CALLS = {
    "named": lambda model, rows: model.predict(DMatrix(rows, feature_names=NAMES)),
    "unnamed": lambda model, rows: model.predict(DMatrix(rows)),
    "classes": lambda model, rows: model.predict(DMatrix(to_frame(rows))),
    "rounds": lambda model, rows: model.predict(DMatrix(to_frame(rows)), iteration_range=(2, np.int64(7))),
    "inplace": lambda model, rows: model.inplace_predict(rows, iteration_range=(0, 5)),
    "inplace-categories": lambda model, rows: model.inplace_predict(to_categories(rows)),
    "pool": lambda model, rows: model.predict_proba(Pool(to_frame(rows))),
    "unnamed-pool": lambda model, rows: model.predict(Pool(rows)),
}


def predict_with_later_margin(model, rows):
    matrix = DMatrix(rows)
    matrix.set_base_margin(np.ones(len(rows)))
    return model.predict(matrix)


def predict_quantized(model, rows):
    pool = Pool(rows)
    pool.quantize()
    return model.predict(pool)


def predict_after_write(model, rows):
    """The library has made its own copy."""
    values = rows.astype(np.float32)
    matrix = DMatrix(values)
    values[:] = 0
    return model.predict(matrix)


FITTING_CALLS = [
    *USUAL_CALLS.items(),
    ("named", lambda model, rows: model.predict(DMatrix(to_frame(rows), missing=-999))),
    ("named", lambda model, rows: model.predict(DMatrix(to_frame(rows), np.ones(len(rows)), weight=rows[:, -1]))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(rows, missing=0))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(csr_matrix(np.nan_to_num(rows))))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(np.full_like(rows, np.nan)))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(to_frame(rows)))),
    ("unnamed", predict_after_write),
    ("pool", lambda model, rows: model.predict_proba(Pool(rows))),
    ("unnamed-pool", lambda model, rows: model.predict(Pool(csr_matrix(np.nan_to_num(rows))))),
]
UNFIT_CALLS = [
    ("named", lambda model, rows: model.predict(DMatrix(rows))),
    ("named", lambda model, rows: model.predict(DMatrix(rows, feature_names=NAMES[::-1]))),
    ("named", lambda model, rows: model.predict(DMatrix(to_frame(rows)), output_margin=True)),
    ("named", lambda model, rows: model.predict(DMatrix(to_frame(rows)), iteration_range=(0, 3))),
    ("named", lambda model, rows: model.predict(DMatrix(to_categories(rows), enable_categorical=True))),
    ("unnamed", lambda model, rows: model.predict(rows.astype(np.float32))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(rows[:, :2]))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(rows[:0]))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(rows, base_margin=np.ones(len(rows))))),
    ("unnamed", lambda model, rows: model.predict(xgboost.QuantileDMatrix(rows, max_bin=2))),
    ("unnamed", lambda model, rows: model.predict(DMatrix(rows), pred_contribs=True)),
    ("unnamed", predict_with_later_margin),
    ("rounds", lambda model, rows: model.predict(DMatrix(to_frame(rows)))),
    ("rounds", lambda model, rows: model.predict(DMatrix(to_frame(rows)), iteration_range=(2, 8))),
    ("inplace", lambda model, rows: model.inplace_predict(rows, iteration_range=(0, 5), missing=-999)),
    ("inplace", lambda model, rows: model.inplace_predict(rows, iteration_range=(0, 5), base_margin=rows[:, -1])),
    ("inplace", lambda model, rows: model.inplace_predict(DMatrix(rows), iteration_range=(0, 5))),
    ("pool", lambda model, rows: model.predict_proba(Pool(to_frame(rows)[NAMES[::-1]]))),
    ("pool", lambda model, rows: model.predict_proba(Pool(to_categories(rows), cat_features=["color"]))),
    ("pool", lambda model, rows: model.predict_proba(Pool(rows), ntree_end=3)),
    ("unnamed-pool", lambda model, rows: model.predict(Pool(rows, baseline=np.ones(len(rows))))),
    ("unnamed-pool", predict_quantized),
]


@pytest.fixture(scope="module")
def models():
    return train_models()


@pytest.fixture(scope="module")
def saved(models, tmp_path_factory):
    def predict(record):
        rows = draw_rows(record["seed"], 1 + record["seed"] % 3)
        return [float(call(models[name], rows).sum()) for name, call in USUAL_CALLS.items()]

    return SavedCalls(tmp_path_factory.mktemp("native"), models, predict, [{"seed": seed} for seed in range(6)])


def compare_on_kernel(saved, name, call):
    """Compare some calls with those of the library, and return the outcomes that they have had."""
    batches = [draw_rows(seed, count) for seed, count in enumerate((1, 1, 1, 2, 70), start=10)]
    expected = [find_outcome(call, rows.copy()) for rows in batches]
    members = OneEngine(saved.domains, saved.targets[name], saved.engines[name]["trees.cpu.numba"])
    with saved.router.install(), saved.router.activate(RecordCalls(members)):
        for rows, outcome in zip(batches, expected, strict=True):
            assert_same_outcome(find_outcome(call, rows.copy()), outcome, rows)
    return set(members.outcomes)


@pytest.mark.parametrize(("name", "call"), FITTING_CALLS)
def test_kernel_computes_the_call(saved, models, name, call):
    assert compare_on_kernel(saved, name, partial(call, models[name])) == {OneEngine.served}


@pytest.mark.parametrize(("name", "call"), UNFIT_CALLS)
def test_own_method_computes_what_does_not_fit(saved, models, name, call):
    assert compare_on_kernel(saved, name, partial(call, models[name])) == {CallOutcome.ARGUMENTS}


def test_wide_sparse_matrix_is_not_made_dense(models):
    matrix = DMatrix(csr_matrix(([1.0], ([0], [5])), shape=(1, 100_000)))
    with pytest.raises(TypeError, match="sparse"):
        unpack_native_input(models["unnamed"], "predict", (matrix,))


def test_report_names_why_a_matrix_has_no_member(models, tmp_path):
    members = {name: models[name] for name in ("unnamed", "inplace-categories", "named")}

    def predict(record):
        rows = draw_rows(record["seed"], 1)
        margin = predict_with_later_margin(members["unnamed"], rows)
        category = members["inplace-categories"].predict(DMatrix(to_categories(rows), enable_categorical=True))
        return float((margin + category + members["named"].predict(DMatrix(to_frame(rows))))[0])

    data = [{"seed": seed} for seed in range(4)]
    report = ensemblectl.save(tmp_path / "saved", members, predict=predict, data=data, verify=False)
    assert "base margin" in report.calls["unnamed"]
    assert "categorical features" in report.calls["inplace-categories"]
    assert report.formats == {"named": "XGBoost"}


@pytest.mark.parametrize("has_log", [pytest.param(False, marks=pytest.mark.slow), True])
def test_boosters_of_a_project_are_called_on_their_members(models, tmp_path, has_log):
    """With a side effect, `save` repeats only the recorded calls."""
    project = Project(tmp_path / "project")
    project.write(
        {
            "infer.py": f"""
                import catboost, pandas, xgboost

                first = xgboost.Booster(model_file="named.json")
                second = xgboost.Booster(model_file="inplace.json")
                third = catboost.CatBoostClassifier().load_model("pool.cbm")

                def predict(record):
                    if {has_log}:
                        with open("requests.log", "a") as log:
                            print(record, file=log)
                    frame = pandas.DataFrame([record])
                    return [
                        float(first.predict(xgboost.DMatrix(frame), iteration_range=(0, 8))[0]),
                        float(second.inplace_predict(frame)[0]),
                        float(third.predict_proba(catboost.Pool(frame))[0, 1]),
                    ]
                """
        }
    )
    for name in ("named.json", "inplace.json", "pool.cbm"):
        models[name.partition(".")[0]].save_model(str(project.root / name))
    records = to_frame(np.nan_to_num(draw_rows(1, 20))).to_dict("records")
    project.write_records("records.jsonl", records)
    project.save(tmp_path / "saved", "--no-verify")
    manifest = tmp_path / "saved" / "ensemble.yaml"
    formats = {member["name"]: member["model"]["format"] for member in read_spec(manifest)["members"]}
    assert formats == {"first": "XGBoost", "second": "XGBoost", "third": "CatBoost"}

    with serve(manifest) as (url, _):
        predict_concurrently(url, records)
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(project.predict(records))
        # The first calls of each worker run on the member too, whichever is faster.
        for name in formats:
            assert sum_metric(url, "ensemble_model_calls_total", member=name, reason="sample") > 0
        assert sum_metric(url, "ensemble_model_calls_total", reason="switched_off") == 0
