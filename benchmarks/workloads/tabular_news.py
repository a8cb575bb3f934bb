"""A project of tabular_projects.py: TF-IDF and three classifiers."""

from __future__ import annotations

import re
from string import ascii_lowercase
from typing import Any

import joblib
import numpy as np
from sklearn.ensemble import GradientBoostingClassifier, RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression

TRAINING_ROWS = 2000


def generate_texts(count: int) -> tuple[list[str], Any]:
    """Return texts with the word frequencies of a language, and a class that shifts some of those."""
    random = np.random.default_rng(0)
    words = ["".join(random.choice(list(ascii_lowercase), random.integers(3, 9))) for _ in range(8000)]
    labels = random.integers(0, 2, count)
    texts = []
    for label in labels:
        ranks = random.zipf(1.2, random.integers(20, 120)) % (len(words) - 1)
        texts.append(" ".join(words[rank + label * (rank % 7 == 0)] for rank in ranks).capitalize() + ".")
    return texts, labels


def write_models() -> list[dict[str, Any]]:
    """Train the models, and return further records."""
    texts, labels = generate_texts(TRAINING_ROWS + 560)
    vectorizer = TfidfVectorizer(stop_words="english")
    features = vectorizer.fit_transform(map(clean_text, texts[:TRAINING_ROWS]))
    models = {
        "logistic": LogisticRegression(),
        "forest": RandomForestClassifier(random_state=0),
        "boosting": GradientBoostingClassifier(random_state=0),
    }
    for model in models.values():
        model.fit(features, labels[:TRAINING_ROWS])
    joblib.dump(vectorizer, "vectorizer.joblib")
    joblib.dump(models, "models.joblib")
    return [{"text": text} for text in texts[TRAINING_ROWS:]]


def clean_text(text: str) -> str:
    """Remove links, digits and punctuation."""
    text = re.sub(r"https?://\S+|\w*\d\w*", "", text.lower())
    return re.sub(r"\W+", " ", text)


class Service:
    """Detects fake news."""

    def __init__(self) -> None:
        self.vectorizer = joblib.load("vectorizer.joblib")
        self.models = joblib.load("models.joblib")

    def predict(self, article: dict[str, Any]) -> dict[str, Any]:
        """Return each model's verdict and confidence."""
        features = self.vectorizer.transform([clean_text(article["text"])])
        results = {}
        for name, model in self.models.items():
            verdict = "fake" if model.predict(features)[0] else "real"
            results[name] = {"verdict": verdict, "confidence": float(model.predict_proba(features).max())}
        return results


def load_service() -> Service:
    """Load the models."""
    return Service()
