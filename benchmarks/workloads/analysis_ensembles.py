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
from sklearn.metrics import balanced_accuracy_score, roc_auc_score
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


def draw_rare_choices(classes: int, random: np.random.Generator) -> Data:
    """Return classes of which the last have about 1% of the rows."""
    features, signals = _draw_signals(random, 9000, classes)
    return features, (2.5 * signals + np.linspace(6, 0, classes) + random.gumbel(size=signals.shape)).argmax(axis=1)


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


def _count_points(base: int, slope: int, lowest: int, highest: int, scores: Any) -> int:
    """Return the points of a scorecard, which are linear in the log-odds."""
    log_odds = np.log((scores[0] + 1e-9) / (scores[1] + 1e-9))
    return int(np.clip(base + slope * log_odds, lowest, highest))


def _list_top_three(scores: Any) -> list[int]:
    return [int(item) for item in np.argsort(-scores)[:3]]


def _list_offers(scores: Any) -> list[dict[str, Any]]:
    return [{"item": f"sku-{item}", "score": float(scores[item])} for item in _list_top_three(scores)]


@dataclass(frozen=True)
class Ensemble:
    """Two members behind a fitted scaler or vocabulary."""

    name: str
    kind: str
    """The kind of its result, by which the report groups the ensembles."""
    task: str
    """One of regression, classes, scores, ranking and texts."""
    draw: Callable[[np.random.Generator], Data]
    respond: Callable[[Any], Any] | None = None
    """Turns the members' mean into a result. Without it, the tensor is served."""
    has_forest: bool = False
    has_only_boosters: bool = False


TUNING = (
    Ensemble(
        "diabetes, a value", "values", "regression", partial(load_shuffled, datasets.load_diabetes), has_forest=True
    ),
    Ensemble(
        "sales, a rounded count",
        "rounded",
        "regression",
        partial(draw_amounts, 20, 0.4),
        lambda y: {"units": round(y[0])},
        has_only_boosters=True,
    ),
    Ensemble(
        "loans, 3% defaults, a formatted risk",
        "probabilities",
        "classes",
        partial(draw_events, 0.03),
        _format_risk,
        has_only_boosters=True,
    ),
    Ensemble(
        "wine, probabilities", "probabilities", "classes", partial(load_shuffled, datasets.load_wine), has_forest=True
    ),
    Ensemble("tickets, 12 classes with a confidence", "classes", "classes", partial(draw_choices, 12), _format_class),
    Ensemble(
        "products, three ranked IDs", "rankings", "ranking", partial(draw_choices, 20), _list_top_three, has_forest=True
    ),
    Ensemble("spam texts, a flag", "classes", "texts", partial(draw_texts, (0.85, 0.15)), lambda y: bool(y[1] > 0.5)),
    Ensemble(
        "reviews, 1 to 5 stars",
        "rounded",
        "regression",
        partial(draw_amounts, 2.2, 0.3),
        lambda y: int(np.clip(round(y[0]), 1, 5)),
    ),
    Ensemble(
        "applicants, 300 to 850 points",
        "clipped",
        "scores",
        partial(draw_events, 0.15),
        partial(_count_points, 500, 60, 300, 850),
    ),
    Ensemble(
        "rents, within a band",
        "clipped",
        "regression",
        partial(draw_amounts, 900, 0.3),
        lambda y: float(np.clip(y[0], 600, 1500)),
        has_forest=True,
    ),
    Ensemble(
        "spare parts, a count",
        "mostly zero",
        "regression",
        partial(draw_amounts, 0.25, 0.5),
        lambda y: round(y[0]),
        has_only_boosters=True,
    ),
    Ensemble(
        "claims, above a deductible",
        "mostly zero",
        "regression",
        partial(draw_amounts, 500, 0.5),
        lambda y: max(0, y[0] - 900),
        has_forest=True,
    ),
    Ensemble(
        "borrowers, mostly 850 points",
        "mostly at a limit",
        "scores",
        partial(draw_events, 0.06),
        partial(_count_points, 580, 110, 300, 850),
    ),
    Ensemble(
        "deliveries, at least 10 days",
        "mostly at a limit",
        "regression",
        partial(draw_amounts, 7, 0.3),
        lambda y: f"{max(10, round(y[0]))} days",
        has_only_boosters=True,
    ),
    Ensemble(
        "faults, 6 codes",
        "rare classes",
        "classes",
        partial(draw_rare_choices, 6),
        lambda y: int(y.argmax()),
        has_only_boosters=True,
    ),
    Ensemble(
        "complaints, 10 names",
        "rare classes",
        "classes",
        partial(draw_rare_choices, 10),
        lambda y: "abcdefghij"[y.argmax()],
        has_forest=True,
    ),
)
HELD_OUT = (
    Ensemble(
        "homes, a formatted price",
        "values",
        "regression",
        partial(draw_amounts, 3e5, 0.2),
        lambda y: f"${y[0]:,.0f}",
        has_only_boosters=True,
    ),
    Ensemble("demand, a value", "values", "regression", partial(draw_amounts, 500, 0.5), has_forest=True),
    Ensemble(
        "fraud, 2% of the rows, probabilities",
        "probabilities",
        "classes",
        partial(draw_events, 0.02),
        has_only_boosters=True,
    ),
    Ensemble(
        "breast cancer, a formatted risk",
        "probabilities",
        "classes",
        partial(load_shuffled, datasets.load_breast_cancer),
        _format_risk,
    ),
    Ensemble(
        "digits, a class",
        "classes",
        "classes",
        partial(load_shuffled, datasets.load_digits),
        lambda y: int(y.argmax()),
        has_forest=True,
    ),
    Ensemble("offers, three ranked objects", "rankings", "ranking", partial(draw_choices, 15), _list_offers),
    Ensemble(
        "topic texts, 5 classes with a confidence",
        "classes",
        "texts",
        partial(draw_texts, (0.4, 0.3, 0.15, 0.1, 0.05)),
        _format_class,
    ),
    Ensemble(
        "waits, in steps of 5 minutes",
        "rounded",
        "regression",
        partial(draw_amounts, 15, 0.4),
        lambda y: f"{5 * round(y[0] / 5)} min",
        has_forest=True,
    ),
    Ensemble(
        "tenants, grades 1 to 10",
        "rounded",
        "scores",
        partial(draw_events, 0.2),
        partial(_count_points, 5, 1, 1, 10),
        has_only_boosters=True,
    ),
    Ensemble(
        "suppliers, 0 to 100 points",
        "clipped",
        "scores",
        partial(draw_events, 0.25),
        partial(_count_points, 50, 14, 0, 100),
        has_forest=True,
    ),
    Ensemble(
        "bids, within a band",
        "clipped",
        "regression",
        partial(draw_amounts, 40, 0.4),
        lambda y: int(np.clip(y[0], 30, 60)),
        has_only_boosters=True,
    ),
    Ensemble(
        "returns, a count", "mostly zero", "regression", partial(draw_amounts, 0.6, 0.4), lambda y: {"items": int(y[0])}
    ),
    Ensemble(
        "overtime, in hours",
        "mostly zero",
        "regression",
        partial(draw_amounts, 25, 0.3),
        lambda y: round(max(0.0, y[0] - 40), 1),
        has_only_boosters=True,
    ),
    Ensemble(
        "merchants, mostly 999 points",
        "mostly at a limit",
        "scores",
        partial(draw_events, 0.04),
        partial(_count_points, 600, 130, 1, 999),
        has_only_boosters=True,
    ),
    Ensemble(
        "batteries, mostly 100%",
        "mostly at a limit",
        "regression",
        partial(draw_amounts, 140, 0.3),
        lambda y: min(100, round(y[0])),
        has_forest=True,
    ),
    Ensemble("defects, 8 codes", "rare classes", "classes", partial(draw_rare_choices, 8), lambda y: int(y.argmax())),
    Ensemble(
        "intents, 5 names",
        "rare classes",
        "classes",
        partial(draw_rare_choices, 5),
        lambda y: "abcde"[y.argmax()],
        has_only_boosters=True,
    ),
)
FIRST_SEEDS = {"tuning": 0, "held-out": 200}
"""Choose no limit by the held-out half. After a change that its results have prompted, give it unused seeds."""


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
    """Return the advantage over a trivial prediction, in absolute error, AUC, balanced accuracy or reciprocal rank."""
    if ensemble.task == "regression":
        return float(np.abs(targets - np.median(targets)).mean() - np.abs(targets - output[:, 0]).mean())
    if ensemble.task == "scores":
        return float(roc_auc_score(targets, output[:, 1]) - 0.5)
    if ensemble.task != "ranking":
        return float(balanced_accuracy_score(targets, output.argmax(axis=1), adjusted=True))
    weights = 1 / np.arange(1, 4)
    hits = np.argsort(-output, axis=1)[:, :3] == targets[:, None]
    return float((hits @ weights).mean() - weights.sum() / output.shape[1])
