"""The ensembles of breadth.py whose functions take one record at a time."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy import sparse
from sklearn.ensemble import RandomForestClassifier, VotingClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.naive_bayes import MultinomialNB

from benchmarks.workloads.breadth_detectors import fit_detectors
from benchmarks.workloads.breadth_models import (
    RECORDS,
    TEXT,
    TRAINING_ROWS,
    Members,
    Record,
    generate_texts,
    predict_member,
    train_boosters,
)
from benchmarks.workloads.breadth_unchanged import UnchangedFunction

GRADES = {"A": 0, "B": 1, "C": 2, "D": 3}
HOMES = ("rent", "own", "mortgage")
BLEND_WEIGHTS = {"lightgbm": 0.4, "xgboost": 0.3, "catboost": 0.3}
TEXT_FEATURES = 3000
SAMPLE_RECORDS = 16


class FunctionEnsemble(Protocol):
    """Trained members, and the functions around them."""

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the members and the functions, as the keywords of `save`."""

    def predict(self, records: Sequence[Record], *, catboost_threads: int = -1) -> list[Any]:
        """Return the result of each record. It gives the expected results, and mosec serves it."""


@dataclass(frozen=True)
class Trained:
    """An ensemble with its records."""

    ensemble: FunctionEnsemble
    sample: Sequence[Record]
    unseen: Sequence[Record]
    """As the JSON values of requests."""


@dataclass(frozen=True)
class FunctionWorkload:
    """An ensemble that `save` gets without `batched`."""

    name: str
    description: str
    train: Callable[[], Trained]
    min_ratio: float
    command: str = "save"
    connections: int = 32
    min_seconds: float = 6


def generate_loans() -> tuple[list[Record], NDArray[Any]]:
    """Return applications with six numbers and two strings, and whether each defaulted."""
    random = np.random.default_rng(0)
    count = TRAINING_ROWS + RECORDS
    table = pd.DataFrame(
        {
            "age": random.integers(18, 75, count),
            "income": random.lognormal(10.8, 0.5, count).round(2),
            "amount": random.lognormal(9.2, 0.7, count).round(2),
            "rate": random.uniform(4, 22, count).round(2),
            "months": random.choice([12, 36, 60], count),
            "years_employed": random.integers(0, 30, count),
            "grade": random.choice(list(GRADES), count),
            "home": random.choice(HOMES, count),
        }
    )
    risk = 4 * table.amount / table.income + table.rate / 10 + table.grade.map(GRADES) / 2 + random.normal(size=count)
    return json.loads(table.to_json(orient="records")), np.asarray(risk > risk.median(), int)


def make_loan_frame(loan: Record) -> pd.DataFrame:
    """Return the features of one application as a DataFrame of one row."""
    features = {name: float(loan[name]) for name in ("age", "income", "amount", "rate", "months", "years_employed")}
    features["burden"] = loan["amount"] / max(loan["income"], 1)
    features["installment"] = loan["amount"] * (1 + loan["rate"] / 100) / max(loan["months"], 1)
    features["grade"] = float(GRADES.get(loan["grade"], -1))
    for home in HOMES:
        features[f"home_{home}"] = float(loan["home"] == home)
    return pd.DataFrame([features])


def decide_loan(outputs: dict[str, NDArray[Any]], loan: Record) -> Record:
    """Return the blended risk of one application, with a label and a text."""
    risk = sum(weight * float(outputs[name][0, 1]) for name, weight in BLEND_WEIGHTS.items())
    return {"risk": risk, "label": int(risk > 0.5), "message": f"Grade {loan['grade']} has a risk of {risk:.0%}."}


@dataclass(frozen=True)
class LoanBlend:
    """Three boosters on the features of a loan."""

    boosters: Members

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        members = {name: (booster, make_loan_frame) for name, booster in self.boosters.items()}
        return {"members": members, "combine": decide_loan}

    def predict(self, records: Sequence[Record], *, catboost_threads: int = -1) -> list[Any]:
        """Loop over the functions, and call each booster once."""
        frame = pd.concat(map(make_loan_frame, records), ignore_index=True)
        outputs = {name: predict_member(booster, frame, catboost_threads) for name, booster in self.boosters.items()}
        results = []
        for row, record in enumerate(records):
            record_outputs = {name: values[row : row + 1] for name, values in outputs.items()}
            results.append(decide_loan(record_outputs, record))
        return results

    def score(self, loan: Record) -> Record:
        """Return the result of one application, as a web handler computes it."""
        frame = make_loan_frame(loan)
        outputs = {name: booster.predict_proba(frame) for name, booster in self.boosters.items()}
        return decide_loan(outputs, loan)


def _fit_loan_blend() -> tuple[LoanBlend, list[Record]]:
    loans, labels = generate_loans()
    table = pd.concat(map(make_loan_frame, loans[:TRAINING_ROWS]), ignore_index=True)
    return LoanBlend(train_boosters(table, labels[:TRAINING_ROWS])), loans


def _split_records(ensemble: FunctionEnsemble, records: Sequence[Record]) -> Trained:
    return Trained(ensemble, records[:TRAINING_ROWS], records[TRAINING_ROWS:])


def train_loan_functions() -> Trained:
    """Train the blend, for a preprocessing function and `combine`."""
    return _split_records(*_fit_loan_blend())


def train_blend_class() -> Trained:
    """Train the blend, for its own method with the boosters as members."""
    blend, loans = _fit_loan_blend()
    return _split_records(UnchangedFunction(blend.boosters, blend.score), loans)


def train_whole_function() -> Trained:
    """Train the blend, for its own method without members."""
    blend, loans = _fit_loan_blend()
    return _split_records(UnchangedFunction({}, blend.score), loans)


def clean_text(text: str) -> str:
    """Return the words of a text in lower case, without links, punctuation and short words."""
    without_links = re.sub(r"https?://\S+", " ", text.lower())
    words = re.findall(r"[a-z0-9]+", without_links)
    return " ".join(word for word in words if len(word) > 2)


@dataclass(frozen=True)
class TextVote:
    """A soft vote on TF-IDF features."""

    vectorizer: Any
    voter: Any

    def vectorize(self, message: Record) -> Any:
        """Return the features of one message as a sparse row."""
        return self.vectorizer.transform([clean_text(message[TEXT])])

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        return {"members": {"vote": (self.voter, self.vectorize)}}

    def predict(self, records: Sequence[Record], *, catboost_threads: int = -1) -> list[Any]:
        """Loop over the function, and call the vote once."""
        rows = sparse.vstack([self.vectorize(record) for record in records])
        return list(self.voter.predict_proba(rows).tolist())


def train_text_vote() -> Trained:
    """Train a vectorizer, and a vote of three classifiers."""
    dataset = generate_texts()
    vectorizer = TfidfVectorizer(max_features=TEXT_FEATURES)
    rows = vectorizer.fit_transform(map(clean_text, dataset.table[TEXT][:TRAINING_ROWS]))
    classifiers = [("linear", LogisticRegression()), ("bayes", MultinomialNB()), ("forest", RandomForestClassifier())]
    voter = VotingClassifier(classifiers, voting="soft").fit(rows, dataset.targets[:TRAINING_ROWS])
    return _split_records(TextVote(vectorizer, voter), dataset.table.to_dict("records"))


def train_window_networks() -> Trained:
    """Train three forecasters with windows of different lengths."""
    # The other workloads' servers must not pay for importing torch.
    from benchmarks.workloads import breadth_windows

    records, futures = breadth_windows.generate_series(TRAINING_ROWS + RECORDS)
    return _split_records(breadth_windows.train_forecasters(records[:TRAINING_ROWS], futures[:TRAINING_ROWS]), records)


def generate_measurements() -> list[Record]:
    """Return records of ten numbers."""
    values = np.random.default_rng(0).normal(size=(TRAINING_ROWS + RECORDS, 10)).round(4)
    return list(pd.DataFrame(values).add_prefix("sensor").to_dict("records"))


def train_detectors(count: int) -> Trained:
    """Fit so many detectors."""
    records = generate_measurements()
    return _split_records(fit_detectors(records[:TRAINING_ROWS], count), records)


def create_eager_networks() -> Trained:
    """Create three networks that `save` stores as Python members."""
    from benchmarks.workloads.breadth_eager import EagerNetworks  # it imports torch

    records = generate_measurements()
    return _split_records(EagerNetworks(len(records[0])), records)


def _average_calls(model: Ridge, calls: int, record: Record) -> Record:
    row = np.array([list(record.values())])
    return {"score": sum(float(model.predict(row)[0]) for _ in range(calls)) / calls}


def train_repeated_calls(calls: int) -> Trained:
    """Train a ridge regression for a function without members, whose time only the number of its calls sets."""
    rows = np.random.default_rng(0).normal(size=(SAMPLE_RECORDS + RECORDS, 16)).round(3)
    records = [{f"x{column}": value for column, value in enumerate(row)} for row in rows.tolist()]
    function = partial(_average_calls, Ridge().fit(rows, rows.sum(axis=1)), calls)
    return Trained(UnchangedFunction({}, function), records[:SAMPLE_RECORDS], records[SAMPLE_RECORDS:])


def _describe_repeated_calls(calls: int, connections: int = FunctionWorkload.connections) -> FunctionWorkload:
    return FunctionWorkload(
        f"predict-calls-{calls}",
        f"a function without members that calls a ridge regression {calls:,} times, with {connections} connections",
        partial(train_repeated_calls, calls),
        min_ratio=0.95,
        connections=connections,
    )


FUNCTION_WORKLOADS = (
    *map(_describe_repeated_calls, (2, 20, 200)),
    _describe_repeated_calls(2000, connections=8),  # a larger batch of mosec outlasts the trial of its configuration
    FunctionWorkload(
        "record-frame",
        "a function that makes a one-row DataFrame for three boosters, with a label and a text in the result",
        train_loan_functions,
        min_ratio=0.8,
    ),
    FunctionWorkload(
        "record-text",
        "a function that cleans a text and applies TF-IDF, for a scikit-learn vote",
        train_text_vote,
        min_ratio=0.9,
    ),
    FunctionWorkload(
        "record-windows",
        "three functions that cut windows from a list of floats, for three tiny torch networks",
        train_window_networks,
        min_ratio=0.8,
    ),
    FunctionWorkload("predict-blend", "a method that blends three boosters", train_blend_class, min_ratio=1.5),
    FunctionWorkload("predict-whole", "that method, saved without members", train_whole_function, min_ratio=0.95),
    FunctionWorkload("record-pyod-4", "four PyOD detectors", partial(train_detectors, 4), min_ratio=0.9),
    FunctionWorkload("record-pyod-20", "twenty PyOD detectors", partial(train_detectors, 20), min_ratio=0.9),
    FunctionWorkload("record-eager", "three tiny torch modules that run eagerly", create_eager_networks, min_ratio=0.8),
)
