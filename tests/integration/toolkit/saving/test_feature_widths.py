"""A retraining may change the number of features, and `save` reports what the new version needs."""

import numpy as np
import pandas as pd
import pytest
from lightgbm import LGBMRegressor
from scipy import sparse
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.preprocessing import OneHotEncoder

import ensemblectl
from ensemble_runtime.programs.functions.layout import Form, Leaf, Matrix
from ensemble_runtime.programs.functions.tensors.values import decode_matrix, encode_matrix
from ensemblectl import Ensemble


def save_shops(folder, count, form="array", **columns):
    shops = np.arange(5 * count) % count
    table = pd.DataFrame({"shop": [f"shop {shop}" for shop in shops], **columns})
    encoder = OneHotEncoder(handle_unknown="ignore", sparse_output=form == "sparse").fit(table)
    if form == "frame":
        encoder.set_output(transform="pandas")

    def encode(frame):
        return encoder.transform(frame)

    trees = LGBMRegressor(n_estimators=10, min_child_samples=1, verbose=-1, n_jobs=1)
    models = {"trees": trees.fit(encode(table), shops), "linear": Ridge().fit(encode(table), shops)}
    members = {name: (model, encode) for name, model in models.items()}
    return ensemblectl.save(folder, members, data=table[:20], batched=True, verify=False)


@pytest.mark.parametrize("form", ["array", "frame", "sparse"])
def test_new_category_switches_in_place_and_keeps_the_tree_kernel(form, tmp_path):
    assert save_shops(tmp_path, 5, form).restart_cause is None
    report = save_shops(tmp_path, 60, form)
    assert report.restart_cause == ""
    assert report.formats == {"trees": "LightGBM", "linear": "SKLearn"}
    assert report.acceleration["trees"].startswith("accelerated")
    assert "clients" not in str(report)


def test_report_announces_an_update_in_place_only_if_the_manifest_provides_for_it(tmp_path):
    def save(**rollout):
        table = pd.DataFrame({"x": [0.0, 1.0, 2.0]})
        members = {"linear": Ridge().fit(table, table["x"])}
        return ensemblectl.save(tmp_path, members, data=table, manifest={"spec": {"rollout": rollout}}, verify=False)

    save()
    assert "unless they have rollout.inPlace: true" in str(save(inPlace=True)), "the earlier pods lack it"
    assert "can replace the earlier one in place" in str(save(inPlace=True))
    assert "rollout.strategy" in save(strategy="Recreate").restart_cause
    assert "rollout.inPlace" in save(inPlace=False).restart_cause


def test_report_names_what_needs_a_restart_and_what_clients_would_notice(tmp_path):
    save_shops(tmp_path, 5)
    outgrown = save_shops(tmp_path, 70)
    assert "inputs[0].shape" in outgrown.restart_cause
    assert "clients" not in str(outgrown)
    widened = save_shops(tmp_path, 70, city="Oslo")
    assert "needs a restart or new pods" in str(widened)
    assert any("input 'city' is new" in warning for warning in widened.warnings)


def save_texts(folder, terms):
    texts = [" ".join(f"w{word}" for word in range(first, terms, 40)) for first in range(40)]
    vectorizer = TfidfVectorizer().fit(texts)
    model = LogisticRegression(solver="liblinear").fit(vectorizer.transform(texts), np.arange(40) % 2)

    def vectorize(record):
        return vectorizer.transform([record["text"]])

    data = [{"text": text[:30]} for text in texts[:4]]
    report = ensemblectl.save(folder, {"linear": (model, vectorize)}, data=data, verify=False)
    return report, lambda texts: model.predict_proba(vectorizer.transform(texts))


def test_vocabulary_grows_in_place_to_200_000_terms(tmp_path):
    save_texts(tmp_path, 100)
    report, predict = save_texts(tmp_path, 200_000)
    assert report.restart_cause == ""
    texts = ["", "w0", "w199999 w99999", " ".join(f"w{word}" for word in range(0, 6000, 2))]
    with Ensemble.load(report.manifest) as ensemble:
        (served,) = ensemble.predict(pd.DataFrame({"text": texts})).values()
    np.testing.assert_allclose(served, predict(texts), rtol=1e-6)


@pytest.mark.parametrize("seed", range(5))
def test_sparse_rows_keep_every_entry_or_are_rejected(seed):
    rows = sparse.random(9, 50, density=0.05, format="csr", random_state=seed)
    rows.data[0] = 0  # XGBoost distinguishes a stored zero from no entry
    matrix = Matrix(width=50, capacity=np.diff(rows.indptr).max(), is_sparse=True)
    leaf = Leaf(form=Form.SPARSE, tensor="x", dtype="float64", matrix=matrix)
    restored = decode_matrix(leaf, matrix, encode_matrix(leaf, matrix, rows))
    for part in ("data", "indices", "indptr", "shape"):
        np.testing.assert_array_equal(getattr(restored, part), getattr(rows, part))
    with pytest.raises(ValueError, match="50 nonzero features"):
        encode_matrix(leaf, matrix, np.ones((1, 50)))
    with pytest.raises(TypeError, match="shape"):
        encode_matrix(leaf, matrix, rows[:, 1:])
