"""The models of a project reach the engines that `save` has announced."""

from __future__ import annotations

import pytest

from support.projects import Project
from support.saving import allow_rounding, predict_concurrently, serve, sum_metric, wait_for_engines

pytestmark = pytest.mark.timeout(600)


def test_forest_is_called_on_its_member(tmp_path):
    project = Project(tmp_path / "project")
    project.write(
        {
            "infer.py": """
                import joblib, numpy as np

                forest = joblib.load("forest.joblib")

                def predict(record):
                    return float(forest.predict(np.array([[record["a"], record["b"]]]))[0])
                """
        }
    )
    project.evaluate(
        """
        import joblib, numpy as np
        from sklearn.ensemble import RandomForestRegressor

        x = np.random.default_rng(0).normal(size=(100, 2))
        joblib.dump(RandomForestRegressor(20, random_state=0).fit(x, x.sum(1)), "forest.joblib")
        """
    )
    records = [{"a": row / 7 - 1, "b": 1 - row / 9} for row in range(20)]
    project.write_records("records.jsonl", records)
    project.save(tmp_path / "saved", "--no-verify")

    with serve(tmp_path / "saved" / "ensemble.yaml") as (url, _):
        predict_concurrently(url, records)
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(project.predict(records))
        # The first calls of each worker run on the member too, whichever is faster.
        assert sum_metric(url, "ensemble_cell_rows_total") > 0
