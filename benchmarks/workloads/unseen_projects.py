"""Four further tabular projects and four neural ones, measured like those of tabular_projects.py.

No engine was tuned to them. projects.py describes the environment variables.
"""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.workloads.projects import Project, measure_projects

PROJECTS = (
    Project("credit", "tabular_credit", "dummy columns for LightGBM, XGBoost and a calibrated SVM"),
    Project("demand", "tabular_demand", "calendar features and lags for four tree models, two of them for quantiles"),
    Project("crops", "tabular_crops", "a scaler, a vote of four small classifiers, and a label encoder"),
    Project("claims", "tabular_claims", "three CatBoost folds with categories, and a Tweedie regression"),
    Project("keywords", "neural_keywords", "a spectrogram for three convolutional networks with a GRU"),
    Project("comments", "neural_comments", "4 to 120 words for a TextCNN and a BiLSTM"),
    Project("clicks", "neural_clicks", "five seeds of a small network with embeddings"),
    Project("lesions", "neural_lesions", "two views of a small photo for MobileNetV3 and ShuffleNet"),
)


def measure_unseen_projects(effort: Effort) -> Report:
    """Measure the selected projects. Their networks have random weights."""
    return measure_projects(PROJECTS, effort)


if __name__ == "__main__":
    main(measure_unseen_projects, seconds=3, rounds=3)
