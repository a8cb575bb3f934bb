"""A project of tabular_unseen.py: a text pipeline that ends in a vote of linear models."""

from __future__ import annotations

from string import ascii_lowercase
from typing import Any

import joblib
import numpy as np
from sklearn.calibration import CalibratedClassifierCV
from sklearn.ensemble import VotingClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import SGDClassifier
from sklearn.naive_bayes import ComplementNB
from sklearn.pipeline import make_pipeline, make_union
from sklearn.svm import LinearSVC

TRAINING_ROWS = 2000
TEAMS = np.array(["accounts", "billing", "hardware", "network"])


def write_models() -> list[dict[str, Any]]:
    """Train the pipeline, and return further records."""
    random = np.random.default_rng(1)
    words = np.array(["".join(random.choice(list(ascii_lowercase), 6)) for _ in range(3000)])
    teams = random.integers(0, len(TEAMS), TRAINING_ROWS + 560)
    texts = [" ".join(words[(random.zipf(1.3, 15) + 5 * team) % len(words)]) for team in teams]
    features = make_union(TfidfVectorizer(), TfidfVectorizer(analyzer="char_wb", ngram_range=(3, 3)))
    models = [
        ("svm", CalibratedClassifierCV(LinearSVC(), cv=3)),
        ("bayes", ComplementNB()),
        ("sgd", SGDClassifier(loss="log_loss", random_state=0)),
    ]
    pipeline = make_pipeline(features, VotingClassifier(models, voting="soft"))
    joblib.dump(pipeline.fit(texts[:TRAINING_ROWS], TEAMS[teams[:TRAINING_ROWS]]), "pipeline.joblib")
    return [{"subject": text} for text in texts[TRAINING_ROWS:]]


class Service:
    """Routes a support ticket."""

    def __init__(self) -> None:
        self.pipeline = joblib.load("pipeline.joblib")

    def predict(self, ticket: dict[str, Any]) -> dict[str, Any]:
        """Return the team, and the confidence."""
        (probabilities,) = self.pipeline.predict_proba([ticket["subject"]])
        return {"team": str(self.pipeline.classes_[probabilities.argmax()]), "confidence": float(probabilities.max())}


def load_service() -> Service:
    """Load the models."""
    return Service()
