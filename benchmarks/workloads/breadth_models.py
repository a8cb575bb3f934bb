"""The user's side of breadth.py: small ensembles with their libraries' default settings, and their data."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Literal

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn import ensemble, linear_model
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import ColumnTransformer, make_column_selector
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.naive_bayes import GaussianNB, MultinomialNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.svm import SVC, LinearSVC

from benchmarks.workloads import records_models

TRAINING_ROWS = 1000
RECORDS = 500
COLUMNS = 40
VOCABULARY = 5000
WORDS_PER_TEXT = 40
TEXT = "text"

Record = dict[str, Any]
Members = dict[str, Any]
"""By name, an estimator, or a callable with its preprocessing function."""


@dataclass(frozen=True)
class Dataset:
    """The training rows followed by the unseen ones, and their targets."""

    table: pd.DataFrame
    targets: NDArray[Any]


@dataclass(frozen=True)
class Workload:
    """An ensemble that averages its members."""

    name: str
    description: str
    command: Literal["init", "save"]
    generate: Callable[[], Dataset]
    train: Callable[[pd.DataFrame, NDArray[Any]], Members]
    min_ratio: float = 0.9
    connections: int = 64
    min_seconds: float = 0
    has_onnx_peer: bool = False
    """Whether mosec serves the members after a conversion with skl2onnx."""


class LibraryEnsemble:
    """Trained members, called through their own libraries. It gives the expected results, and mosec serves it."""

    def __init__(self, members: Members, table: pd.DataFrame) -> None:
        self.members = members
        self._number_names = list(table.select_dtypes("number"))
        self._other_types = dict(table.select_dtypes(exclude="number").dtypes)

    def predict(self, records: Sequence[Record], *, catboost_threads: int = -1) -> list[Any]:
        """Return the mean of the members' probabilities or predictions, with one row for each record."""
        frame = self._build_frame(records)
        outputs = [predict_member(member, frame, catboost_threads) for member in self.members.values()]
        return list(np.mean(outputs, axis=0).tolist())

    def _build_frame(self, records: Sequence[Record]) -> pd.DataFrame:
        columns: dict[str, Any] = {}
        if self._number_names:
            get_numbers = itemgetter(*self._number_names)
            numbers = np.array([get_numbers(record) for record in records], np.float64)
            columns.update(zip(self._number_names, numbers.T, strict=True))
        for name, dtype in self._other_types.items():
            columns[name] = pd.array([record[name] for record in records], dtype=dtype)
        return pd.DataFrame(columns)


def predict_member(member: Any, frame: pd.DataFrame, catboost_threads: int) -> Any:
    """Return one member's probabilities or predictions."""
    if isinstance(member, tuple):
        model, preprocess = member
        return model(preprocess(frame))
    if type(member).__module__.startswith("catboost"):
        return member.predict_proba(frame, thread_count=catboost_threads)
    rows = frame.get(TEXT, frame)
    return member.predict_proba(rows) if hasattr(member, "predict_proba") else member.predict(rows)


def generate_categories() -> Dataset:
    """Return 32 numbers with nulls and 8 columns of the dtype `category`, with two classes."""
    table, labels = records_models.generate_table(COLUMNS)
    rows = TRAINING_ROWS + RECORDS
    return Dataset(table[:rows], labels[:rows])


def generate_classes() -> Dataset:
    """Return the same table with its categories as strings, as `read_csv` gives them."""
    dataset = generate_categories()
    as_strings = dict.fromkeys(dataset.table.select_dtypes("category"), str)
    return Dataset(dataset.table.astype(as_strings), dataset.targets)


def generate_amounts() -> Dataset:
    """Return the same table with a continuous target."""
    dataset = generate_classes()
    sums = dataset.table.select_dtypes("number").sum(axis=1)
    return Dataset(dataset.table, 5 * dataset.targets + sums.to_numpy())


def generate_texts() -> Dataset:
    """Return texts whose words follow Zipf's law, in another order for each of two classes."""
    random = np.random.default_rng(0)
    words = np.array([f"word{index}" for index in range(VOCABULARY)])
    vocabularies = (words, np.roll(words, 3))
    frequencies = 1 / np.arange(1, VOCABULARY + 1)
    labels = random.integers(2, size=TRAINING_ROWS + RECORDS)
    texts = []
    for label in labels:
        drawn = random.choice(vocabularies[label], WORDS_PER_TEXT, p=frequencies / frequencies.sum())
        texts.append(" ".join(drawn))
    return Dataset(pd.DataFrame({TEXT: texts}), labels)


def build_pipeline(estimator: Any) -> Any:
    """Put the usual preprocessing of a mixed table before an estimator."""
    numbers = make_pipeline(SimpleImputer(), StandardScaler())
    # Histogram boosting and naive Bayes reject sparse input.
    categories = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    steps = [
        ("numbers", numbers, make_column_selector(dtype_include="number")),
        ("categories", categories, make_column_selector(dtype_exclude="number")),
    ]
    return make_pipeline(ColumnTransformer(steps), estimator)


def pipelines_of(**estimators: Any) -> Callable[[pd.DataFrame, NDArray[Any]], Members]:
    """Return a function that trains one pipeline for each estimator."""

    def train(table: pd.DataFrame, targets: NDArray[Any]) -> Members:
        return {name: build_pipeline(estimator).fit(table, targets) for name, estimator in estimators.items()}

    return train


def train_boosters(table: pd.DataFrame, labels: NDArray[Any]) -> Members:
    """Train each library's classifier with native categories."""
    from catboost import CatBoostClassifier
    from lightgbm import LGBMClassifier
    from xgboost import XGBClassifier

    categories = list(table.select_dtypes("category"))
    boosters: Mapping[str, Any] = {
        "lightgbm": LGBMClassifier(verbose=-1),
        "xgboost": XGBClassifier(enable_categorical=True),
        "catboost": CatBoostClassifier(cat_features=categories, verbose=False, allow_writing_files=False),
    }
    return {name: booster.fit(table, labels) for name, booster in boosters.items()}


def train_text_pipelines(table: pd.DataFrame, labels: NDArray[Any]) -> Members:
    """Train two classifiers, each on TF-IDF features of its own."""
    linear = make_pipeline(TfidfVectorizer(), linear_model.LogisticRegression())
    bayes = make_pipeline(TfidfVectorizer(), MultinomialNB())
    return {"linear": linear.fit(table[TEXT], labels), "bayes": bayes.fit(table[TEXT], labels)}


def train_network_and_linear(table: pd.DataFrame, labels: NDArray[Any]) -> Members:
    """Train a network that only Python can call, and a pipeline."""
    # The other workloads' servers must not pay for importing torch.
    from benchmarks.workloads import breadth_network

    network = breadth_network.train_classifier(breadth_network.select_numbers(table), labels)
    linear = build_pipeline(linear_model.LogisticRegression()).fit(table, labels)
    return {"network": (network, breadth_network.select_numbers), "linear": linear}


STACK = ensemble.StackingRegressor(
    [
        ("forest", ensemble.RandomForestRegressor()),
        ("boosting", ensemble.HistGradientBoostingRegressor()),
        ("ridge", linear_model.Ridge()),
    ]
)
_VOTER = ensemble.VotingClassifier(
    [
        ("linear", linear_model.LogisticRegression()),
        ("forest", ensemble.RandomForestClassifier()),
        ("bayes", GaussianNB()),
    ],
    voting="soft",
)
WORKLOADS = (
    Workload(
        "stack",
        "a stack of a forest, histogram boosting and a ridge",
        "save",
        generate_amounts,
        pipelines_of(stack=STACK),
    ),
    Workload(
        "forest-linear",
        "a forest and logistic regression",
        "init",
        generate_classes,
        pipelines_of(forest=ensemble.RandomForestClassifier(), linear=linear_model.LogisticRegression()),
    ),
    Workload(
        "boosting-mlp",
        "histogram boosting and an MLP",
        "save",
        generate_classes,
        pipelines_of(boosting=ensemble.HistGradientBoostingClassifier(), mlp=MLPClassifier()),
    ),
    Workload(
        "parallel-forests",
        "a forest and extra trees with `n_jobs=-1`",
        "init",
        generate_classes,
        pipelines_of(forest=ensemble.RandomForestClassifier(n_jobs=-1), extra=ensemble.ExtraTreesClassifier(n_jobs=-1)),
    ),
    Workload(
        "bagging",
        "bagged histogram boosting and a ridge",
        "init",
        generate_amounts,
        pipelines_of(
            bagging=ensemble.BaggingRegressor(ensemble.HistGradientBoostingRegressor()),
            ridge=linear_model.Ridge(),
        ),
    ),
    Workload(
        "voting",
        "a soft vote of logistic regression, a forest and naive Bayes",
        "save",
        generate_classes,
        pipelines_of(voter=_VOTER),
    ),
    Workload(
        "calibrated",
        "a calibrated linear SVM and calibrated gradient boosting",
        "init",
        generate_classes,
        pipelines_of(
            svm=CalibratedClassifierCV(LinearSVC()),
            boosting=CalibratedClassifierCV(ensemble.GradientBoostingClassifier()),
        ),
    ),
    Workload(
        "svm-neighbors",
        "an SVC with probabilities and k-NN",
        "init",
        generate_classes,
        pipelines_of(svm=CalibratedClassifierCV(SVC(), ensemble=False), neighbors=KNeighborsClassifier()),
    ),
    Workload(
        "linear",
        "a ridge and an elastic net",
        "save",
        generate_amounts,
        pipelines_of(ridge=linear_model.Ridge(), elastic=linear_model.ElasticNet()),
    ),
    Workload(
        "skl2onnx",
        "logistic regression, an MLP and a forest, which mosec serves in ONNX Runtime after skl2onnx",
        "save",
        generate_classes,
        pipelines_of(
            linear=linear_model.LogisticRegression(), mlp=MLPClassifier(), forest=ensemble.RandomForestClassifier()
        ),
        has_onnx_peer=True,
    ),
    Workload("boosters", "LightGBM, XGBoost and CatBoost", "save", generate_categories, train_boosters),
    Workload("text", "logistic regression and naive Bayes on TF-IDF", "init", generate_texts, train_text_pipelines),
    Workload(
        "torch",
        "a Python member that uses torch, and logistic regression",
        "save",
        generate_classes,
        train_network_and_linear,
    ),
)
