"""A project's estimators without a member are accelerated in the workers."""

from __future__ import annotations

import pytest

import ensemblectl
from support.projects import Project
from support.saving import allow_rounding, predict_concurrently, read_spec, serve, sum_metric, wait_for_engines

pytestmark = pytest.mark.timeout(600)

CALLS = "ensemble_model_calls_total"
RECORDS = [{"text": "good " * row + "bad film"} for row in range(20)]


@pytest.fixture
def project(tmp_path):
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
    project.write_records("records.jsonl", RECORDS)
    return project


def test_vectorizer_and_sparse_model_are_routed_and_counted_also_if_they_load_late(project, tmp_path):
    report = project.save(tmp_path / "saved")
    assert "MultinomialNB, TfidfVectorizer: accelerated without a member" in report
    assert "as it is" not in report
    assert "not accelerated" not in report

    with serve(tmp_path / "saved" / "ensemble.yaml") as (url, _):
        wait_for_engines(url)
        # After more calls, a model whose steps were slower would have its plain method back.
        predict_concurrently(url, RECORDS)
        assert ["_BoundRoute", "_BoundRoute"] in predict_concurrently(url, [{"text": "handlers"}] * 8)
        before = sum_metric(url, CALLS, member="TfidfVectorizer")
        assert predict_concurrently(url, RECORDS * 5) == allow_rounding(project.predict(RECORDS) * 5)
        assert sum_metric(url, CALLS, member="TfidfVectorizer") == before + 100
        assert sum_metric(url, CALLS, member="MultinomialNB", path="own_method", reason="sample") > 0
    assert "TfidfVectorizer" in (tmp_path / "saved" / "ensemble.log").read_text().rpartition("ensemblectl predict")[2]


def test_two_methods_of_a_model_without_a_member_leave_the_member_of_another(project, tmp_path):
    source = """
        import joblib

        vectorizer = joblib.load("vectorizer.joblib")
        model = joblib.load("model.joblib")
        lengths = joblib.load("lengths.joblib")

        def predict(record):
            words = vectorizer.transform([record["text"]])
            length = lengths.predict([[len(record["text"])]])[0]
            return [int(model.predict(words)[0]), model.predict_proba(words).max(), length]
        """
    project.write({"infer.py": source})
    project.evaluate(
        """
        import joblib
        from sklearn.linear_model import Ridge

        joblib.dump(Ridge().fit([[0], [10]], [0, 1]), "lengths.joblib")
        """
    )

    report = project.save(tmp_path / "saved", "--no-verify")

    assert "has failed" not in report
    assert [member["name"] for member in read_spec(tmp_path / "saved" / "ensemble.yaml")["members"]] == ["lengths"]


def test_member_none_leaves_every_estimator_in_its_library(project, tmp_path):
    report = project.save(tmp_path / "saved", "--member", "none", "--no-verify")
    assert "every model runs as it is" in report
    assert "without a member" not in report

    with serve(tmp_path / "saved" / "ensemble.yaml") as (url, _):
        predict_concurrently(url, RECORDS * 5)
        assert predict_concurrently(url, [{"text": "handlers"}] * 8) == [["method", "method"]] * 8
        assert sum_metric(url, CALLS) == 0


def test_live_function_keeps_its_engines_unless_its_members_are_empty(tmp_path):
    def save(**arguments):
        report = ensemblectl.save(
            tmp_path / "saved", predict=lambda record: len(record["text"]), data=RECORDS, verify=False, **arguments
        )
        return read_spec(report.manifest)

    assert save(members={})["disableEngines"]
    assert "disableEngines" not in save()
