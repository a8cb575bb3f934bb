"""Four further tabular projects, measured like those of tabular_projects.py. No engine was tuned to them.

projects.py describes the environment variables.
"""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.workloads.projects import Project, measure_projects

PROJECTS = (
    Project("dmatrix", "tabular_dmatrix", "CatBoost, and XGBoost with a DMatrix"),
    Project("tickets", "tabular_tickets", "two TF-IDF vectorizers, and a vote of three linear models"),
    Project("rents", "tabular_rents", "four pipelines with a power transformer and a logarithmic target"),
    Project("fraud", "tabular_fraud", "an isolation forest and two classifiers, loaded on their first use"),
)


def measure_unseen_projects(effort: Effort) -> Report:
    """Measure the selected projects."""
    return measure_projects(PROJECTS, effort)


if __name__ == "__main__":
    main(measure_unseen_projects, seconds=3, rounds=3)
