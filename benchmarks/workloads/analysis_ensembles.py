"""Small ensembles for the benchmark of the analysis, with their refits and their mistakes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from lightgbm import LGBMClassifier, LGBMRegressor
from sklearn import datasets
from sklearn.base import clone
from sklearn.ensemble import RandomForestClassifier, RandomForestRegressor
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import balanced_accuracy_score
from sklearn.naive_bayes import MultinomialNB
from sklearn.preprocessing import StandardScaler

Data = tuple[Any, Any]
"""Features and targets, in the order of time."""

_PERIODS = 15
_WINDOW = 8
_FIRST_LIVE_PERIOD = 10


def load_shuffled(load: Callable[..., Data], random: np.random.Generator) -> Data:
    """Return a data set of scikit-learn."""
    features, targets = load(return_X_y=True)
    order = random.permutation(len(targets))
    return features[order], targets[order]


def _draw_signals(random: np.random.Generator, rows: int, count: int) -> Data:
    """Return features whose means drift, and `count` standardized signals whose coefficients drift."""
    time = np.linspace(0, 1, rows)[:, None]
    features = random.normal(size=(rows, 8)) + 0.3 * time * random.normal(size=8)
    weights = random.normal(size=(8, count)) * np.geomspace(1, 0.2, 8)[:, None]
    signals = features @ weights + 0.15 * time * (features @ random.normal(size=(8, count)))
    signals += 0.4 * features[:, :1] * features[:, 1:2] * random.normal(size=count)
    return (features + 3) * random.uniform(1, 5, 8), (signals - signals.mean(axis=0)) / signals.std(axis=0)


def draw_amounts(level: float, noise: float, random: np.random.Generator) -> Data:
    """Return log-normal targets that grow over time."""
    features, signals = _draw_signals(random, 6000, 1)
    return features, level * np.exp(0.6 * signals[:, 0] + np.linspace(0, 0.15, 6000) + random.normal(0, noise, 6000))


def draw_events(share: float, random: np.random.Generator) -> Data:
    """Return two classes, of which one has this share."""
    features, signals = _draw_signals(random, 15_000, 1)
    risks = 2.5 * signals[:, 0] + random.logistic(size=len(signals))
    return features, (risks > np.quantile(risks, 1 - share)).astype(int)


def draw_choices(classes: int, random: np.random.Generator) -> Data:
    """Return classes of unequal popularity."""
    features, signals = _draw_signals(random, 6000, classes)
    return features, (2.5 * signals + np.linspace(1, 0, classes) + random.gumbel(size=signals.shape)).argmax(axis=1)


def draw_texts(shares: tuple[float, ...], random: np.random.Generator) -> Data:
    """Return texts with common words, and with words of their class that are replaced over time."""
    targets = random.choice(len(shares), 4500, p=shares)
    texts = []
    for row, target in enumerate(targets):
        words = [f"w{word}" for word in random.zipf(1.3, 8) % 2000]
        for topic in np.where(random.random(4) < 0.7, target, random.integers(len(shares), size=4)):
            words.append(f"t{topic}x{random.integers(60) + row // 300}")
        texts.append(" ".join(words))
    return np.array(texts), targets


def _format_risk(scores: Any) -> dict[str, Any]:
    return {"decision": "review" if scores[1] > 0.5 else "accept", "risk": f"{scores[1]:.2%}"}


def _format_class(scores: Any) -> dict[str, Any]:
    return {"label": f"class_{scores.argmax()}", "confidence": round(float(scores.max()), 3)}


def _list_top_three(scores: Any) -> list[int]:
    return [int(item) for item in np.argsort(-scores)[:3]]


def _list_offers(scores: Any) -> list[dict[str, Any]]:
    return [{"item": f"sku-{item}", "score": float(scores[item])} for item in _list_top_three(scores)]


@dataclass(frozen=True)
class Ensemble:
    """Two members behind a fitted scaler or vocabulary."""

    name: str
    task: str
    """One of regression, classes, ranking and texts."""
    draw: Callable[[np.random.Generator], Data]
    respond: Callable[[Any], Any] | None = None
    """Turns the members' mean into a result. Without it, the tensor is served."""
    has_forest: bool = False
    has_only_boosters: bool = False


TUNING = (
    Ensemble("diabetes, a value", "regression", partial(load_shuffled, datasets.load_diabetes), has_forest=True),
    Ensemble(
        "sales, a rounded count",
        "regression",
        partial(draw_amounts, 20, 0.4),
        lambda y: {"units": round(y[0])},
        has_only_boosters=True,
    ),
    Ensemble(
        "loans, 3% defaults, a formatted risk",
        "classes",
        partial(draw_events, 0.03),
        _format_risk,
        has_only_boosters=True,
    ),
    Ensemble("wine, probabilities", "classes", partial(load_shuffled, datasets.load_wine), has_forest=True),
    Ensemble("tickets, 12 classes with a confidence", "classes", partial(draw_choices, 12), _format_class),
    Ensemble("products, three ranked IDs", "ranking", partial(draw_choices, 20), _list_top_three, has_forest=True),
    Ensemble("spam texts, a flag", "texts", partial(draw_texts, (0.85, 0.15)), lambda y: bool(y[1] > 0.5)),
)
HELD_OUT = (
    Ensemble(
        "homes, a formatted price",
        "regression",
        partial(draw_amounts, 3e5, 0.2),
        lambda y: f"${y[0]:,.0f}",
        has_only_boosters=True,
    ),
    Ensemble("demand, a value", "regression", partial(draw_amounts, 500, 0.5), has_forest=True),
    Ensemble("fraud, 2% of the rows, probabilities", "classes", partial(draw_events, 0.02), has_only_boosters=True),
    Ensemble(
        "breast cancer, a formatted risk", "classes", partial(load_shuffled, datasets.load_breast_cancer), _format_risk
    ),
    Ensemble(
        "digits, a class",
        "classes",
        partial(load_shuffled, datasets.load_digits),
        lambda y: int(y.argmax()),
        has_forest=True,
    ),
    Ensemble("offers, three ranked objects", "ranking", partial(draw_choices, 15), _list_offers),
    Ensemble(
        "topic texts, 5 classes with a confidence",
        "texts",
        partial(draw_texts, (0.4, 0.3, 0.15, 0.1, 0.05)),
        _format_class,
    ),
)


@dataclass(frozen=True)
class Training:
    """The settings of one version."""

    first_period: int = 0
    seed: int = 0
    trees: int = 40
    mistake: str = ""


REFITS = (
    Training(first_period=1),
    Training(first_period=2),
    Training(seed=1),
    Training(trees=80),
    Training(first_period=1, seed=2, trees=60),
    Training(first_period=2, seed=3, trees=80),
)


def list_mistakes(ensemble: Ensemble) -> list[Training]:
    """Return the next period's training with each mistake that the ensemble can have."""
    mistakes = ["shuffled labels", "shuffled labels in one member", "a constant"]
    if ensemble.task == "texts":
        mistakes += ["a stale vocabulary"]
    else:
        mistakes += ["swapped columns", "a stale scaler", "no scaler", "a feature in another unit"]
    if ensemble.task == "regression":
        mistakes += ["a missing exp", "the target in another unit"]
    else:
        mistakes += ["two swapped classes", "rotated classes", "never the rarest class"]
    return [Training(first_period=1, seed=1, mistake=mistake) for mistake in mistakes]


def select_live(values: Any) -> Any:
    """Return the rows on which no version is trained."""
    return values[len(values) * _FIRST_LIVE_PERIOD // _PERIODS :]


def _select_window(values: Any, first: int) -> Any:
    return values[len(values) * first // _PERIODS : len(values) * (first + _WINDOW) // _PERIODS]


def _create_models(ensemble: Ensemble, training: Training) -> list[Any]:
    options = {"n_estimators": training.trees, "random_state": training.seed, "n_jobs": 1}
    is_regression = ensemble.task == "regression"
    if ensemble.has_forest or ensemble.task == "texts":
        forest = RandomForestRegressor if is_regression else RandomForestClassifier
        trees = forest(min_samples_leaf=2, max_features="sqrt", **options)
    else:
        booster = LGBMRegressor if is_regression else LGBMClassifier
        trees = booster(num_leaves=15, subsample=0.8, subsample_freq=1, verbose=-1, **options)
    if ensemble.has_only_boosters:
        return [trees, clone(trees).set_params(num_leaves=31, colsample_bytree=0.7)]
    if ensemble.task == "texts":
        return [trees, MultinomialNB(alpha=0.3)]
    return [trees, Ridge() if is_regression else LogisticRegression(max_iter=300)]


def _vectorize_texts(texts: Any, training: Training) -> Data:
    vectorizer = TfidfVectorizer()
    fitted = vectorizer.fit_transform(_select_window(texts, training.first_period))
    if training.mistake == "a stale vocabulary":
        vectorizer.fit(_select_window(texts, 0))
    live = vectorizer.transform(select_live(texts))
    live.resize(live.shape[0], fitted.shape[1])
    return fitted, live


def _scale_features(features: Any, targets: Any, training: Training) -> Data:
    scaler = StandardScaler()
    fitted = scaler.fit_transform(_select_window(features, training.first_period))
    live = select_live(features).copy()
    second, first = np.argsort(np.abs(fitted.T @ targets))[-2:]
    match training.mistake:
        case "swapped columns":
            live[:, [first, second]] = live[:, [second, first]]
        case "a feature in another unit":
            live[:, first] *= 2.54
        case "a stale scaler":  # from a time at which each mean was half a standard deviation away
            scaler.mean_ += 0.5 * scaler.scale_ * np.resize([1, -1], len(scaler.mean_))
        case "no scaler":
            return fitted, live
    return fitted, scaler.transform(live)


def predict_live(ensemble: Ensemble, data: Data, training: Training) -> list[Any]:
    """Train a version, and return the outputs of its members for the live rows."""
    features, targets = data[0], _select_window(data[1], training.first_period)
    is_text = ensemble.task == "texts"
    fitted, live = _vectorize_texts(features, training) if is_text else _scale_features(features, targets, training)
    shuffled = {"shuffled labels": (0, 1), "shuffled labels in one member": (0,)}.get(training.mistake, ())
    outputs = []
    for index, model in enumerate(_create_models(ensemble, training)):
        labels = np.random.default_rng(0).permutation(targets) if index in shuffled else targets
        if ensemble.task == "regression":
            output = np.exp(model.fit(fitted, np.log(labels)).predict(live).clip(max=30))[:, None]
        else:
            output = model.fit(fitted, labels).predict_proba(live)
        outputs.append(_spoil_output(output, targets, training.mistake))
    return outputs


def _spoil_output(output: Any, targets: Any, mistake: str) -> Any:
    match mistake:
        case "a constant":
            output[:] = output.mean(axis=0)
        case "a missing exp":
            output = np.log(output)
        case "the target in another unit":
            output *= 1.609
        case "two swapped classes":
            output[:, [0, 1]] = output[:, [1, 0]]
        case "rotated classes":
            output = np.roll(output, 1, axis=1)
        case "never the rarest class":  # all rows on which that class does not win keep their outputs
            rarest = np.bincount(targets).argmin()
            output += 1e-9
            output[:, rarest] = np.minimum(output[:, rarest], 0.8 * np.delete(output, rarest, axis=1).max(axis=1))
            output /= output.sum(axis=1, keepdims=True)
    return output


def measure_skill(ensemble: Ensemble, targets: Any, output: Any) -> float:
    """Return the advantage over a trivial prediction, in absolute error, balanced accuracy or reciprocal rank."""
    if ensemble.task == "regression":
        return float(np.abs(targets - np.median(targets)).mean() - np.abs(targets - output[:, 0]).mean())
    if ensemble.task != "ranking":
        return float(balanced_accuracy_score(targets, output.argmax(axis=1), adjusted=True))
    weights = 1 / np.arange(1, 4)
    hits = np.argsort(-output, axis=1)[:, :3] == targets[:, None]
    return float((hits @ weights).mean() - weights.sum() / output.shape[1])
