"""A project's estimators without a member are accelerated in the workers."""

from __future__ import annotations

import pytest

from support.projects import Project
from support.saving import allow_rounding, predict_concurrently, serve, wait_for_engines

pytestmark = pytest.mark.timeout(600)


def test_vectorizer_and_sparse_model_are_routed_also_if_they_load_late(tmp_path):
    project = Project(tmp_path / "project")
    project.write(
        {
            "infer.py": """
                import functools, joblib

                vectorizer = joblib.load("vectorizer.joblib")
                load = functools.cache(joblib.load)

                def predict(record):
                    model = load("model.joblib")
                    if record["text"] == "handlers":
                        return [type(method).__name__ for method in (vectorizer.transform, model.predict_proba)]
                    return model.predict_proba(vectorizer.transform([record["text"]]))[0].tolist()
                """
        }
    )
    project.evaluate(
        """
        import joblib
        from sklearn.feature_extraction.text import TfidfVectorizer
        from sklearn.naive_bayes import MultinomialNB

        texts = ["good film", "bad film", "very good", "very bad"]
        vectorizer = TfidfVectorizer().fit(texts)
        joblib.dump(vectorizer, "vectorizer.joblib")
        joblib.dump(MultinomialNB().fit(vectorizer.transform(texts), [1, 0, 1, 0]), "model.joblib")
        """
    )
    records = [{"text": "good " * row + "bad film"} for row in range(20)]
    project.write_records("records.jsonl", records)
    assert "its parts" in project.save(tmp_path / "saved", "--no-verify")

    with serve(tmp_path / "saved" / "ensemble.yaml") as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, records * 5) == allow_rounding(project.predict(records) * 5)
        assert ["_BoundRoute", "_BoundRoute"] in predict_concurrently(url, [{"text": "handlers"}] * 8)
