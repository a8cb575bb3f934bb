"""The ensembles of breadth.py that resemble public projects, each with the inference function of such a project.

Each has a module of its own, which is imported on demand and imports no other workload. A server therefore loads only
the libraries that the function needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from benchmarks.workloads.breadth_functions import FunctionWorkload, Trained
from benchmarks.workloads.breadth_models import RECORDS, TRAINING_ROWS, Record
from benchmarks.workloads.breadth_unchanged import UnchangedFunction

TABLE_RECORDS = TRAINING_ROWS + RECORDS
NETWORK_RECORDS = 200 + RECORDS
"""The networks are not trained, so they need only a sample for `save` besides the requests."""


def _pair_with_records(project: Any, records: Sequence[Record]) -> Trained:
    return Trained(UnchangedFunction(project.members, project.predict), records[:-RECORDS], records[-RECORDS:])


def train_churn() -> Trained:
    """Train the blend of pipelines and boosters."""
    from benchmarks.workloads.breadth_churn import generate_customers, train_blend

    customers, labels = generate_customers(TABLE_RECORDS)
    return _pair_with_records(train_blend(customers[:TRAINING_ROWS], labels[:TRAINING_ROWS]), customers)


def train_house_prices() -> Trained:
    """Train the blend of regressors."""
    from benchmarks.workloads.breadth_houses import generate_houses, train_blend

    houses, prices = generate_houses(TABLE_RECORDS)
    return _pair_with_records(train_blend(houses[:TRAINING_ROWS], prices[:TRAINING_ROWS]), houses)


def train_bike_demand() -> Trained:
    """Train the regressors of both kinds of riders."""
    from benchmarks.workloads.breadth_bikes import generate_days, train_forecast

    days, rentals = generate_days(TABLE_RECORDS)
    return _pair_with_records(train_forecast(days[:TRAINING_ROWS], rentals[:TRAINING_ROWS]), days)


def train_lending() -> Trained:
    """Train the folds of both boosters."""
    from benchmarks.workloads.breadth_lending import generate_applications, train_scorer

    applications, labels = generate_applications(TABLE_RECORDS)
    return _pair_with_records(train_scorer(applications[:TRAINING_ROWS], labels[:TRAINING_ROWS]), applications)


def create_splice_sites() -> Trained:
    """Create the convolutional networks."""
    from benchmarks.workloads.breadth_splicing import create_scorer, generate_variants

    return _pair_with_records(create_scorer(), generate_variants(NETWORK_RECORDS))


def create_answer_quality() -> Trained:
    """Create the transformer folds and their tokenizer."""
    from benchmarks.workloads.breadth_answers import create_rater, generate_answers

    return _pair_with_records(create_rater(), generate_answers(NETWORK_RECORDS))


def create_molecular_energies() -> Trained:
    """Create the neural potentials."""
    from benchmarks.workloads.breadth_molecules import create_calculator, generate_molecules

    return _pair_with_records(create_calculator(), generate_molecules(NETWORK_RECORDS))


def create_brain_segmentation() -> Trained:
    """Create the U-Net folds."""
    from benchmarks.workloads.breadth_brains import create_segmenter, generate_scans

    return _pair_with_records(create_segmenter(), generate_scans(NETWORK_RECORDS))


PROJECT_WORKLOADS = (
    FunctionWorkload(
        "predict-churn",
        "pandas features for a blend of four scikit-learn pipelines and CatBoost",
        train_churn,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-house-prices",
        "dummy columns for a blend of two linear models, an SVR and three boosters",
        train_house_prices,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-bike-demand",
        "calendar features of 24 hours for two forests and two gradient boosting models",
        train_bike_demand,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-lending",
        "aggregates of a credit history for five folds of LightGBM and CatBoost",
        train_lending,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-splice-sites",
        "two DNA sequences for each of twelve small convolutional networks with random weights",
        create_splice_sites,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-answer-quality",
        "a tokenizer and five folds of a small BERT with random weights",
        create_answer_quality,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-molecular-energies",
        "a function that takes gradients through eight eager torch modules with random weights",
        create_molecular_energies,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "predict-brain-segmentation",
        "four tiles of a scan for three folds of a small 3D U-Net with random weights",
        create_brain_segmentation,
        min_ratio=0.9,
    ),
)
