"""Eight tabular projects that resemble public services, saved by the command, beside their own code in mosec.

projects.py describes the environment variables.
"""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.workloads.projects import Project, measure_projects

PROJECTS = (
    Project("stack", "tabular_stack", "a scaler, and a stack of a forest, an SVM, neighbors and naive Bayes"),
    Project("boosted-stack", "tabular_boosted_stack", "the labels of a stack with AdaBoost, bagging and an MLP"),
    Project("two-votes", "tabular_two_votes", "two votes, of which the second runs for positives"),
    Project("news", "tabular_news", "TF-IDF, and the labels and probabilities of three classifiers"),
    Project("five-trees", "tabular_five_trees", "the mean of five tree models of four libraries"),
    Project("eight-models", "tabular_eight_models", "pandas features for eight models, one of which is loaded twice"),
    Project("columns", "tabular_columns", "pandas features, a separate ColumnTransformer and three XGBoost models"),
    Project("folds", "tabular_folds", "five LightGBM boosters that get the same DataFrame with categories"),
)


def measure_tabular_projects(effort: Effort) -> Report:
    """Measure the selected projects."""
    return measure_projects(PROJECTS, effort)


if __name__ == "__main__":
    main(measure_tabular_projects, seconds=3, rounds=3)
