"""Tiny models with data, as their libraries save them. Each function fills the working directory.

It returns the arguments of `init`. The data is in `rows.csv` or in `photos`.
"""

from __future__ import annotations

from pathlib import Path

import joblib
import lightgbm
import numpy as np
import pandas as pd
import torch
import transformers
import xgboost
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import FixedThresholdClassifier
from typer.testing import CliRunner

from ensemblectl.cli.main import app
from support.vision import make_photo

CLASSES = ["gold", "iron", "tin"]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "good", "bad", "film"]
_TRANSFORMER = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 16,
    "initializer_range": 0.3,  # with the default, every input gets nearly the same probabilities
    "id2label": dict(enumerate(CLASSES)),
}


def _write_table(random: np.random.Generator) -> tuple[pd.DataFrame, pd.Series]:
    """Return the features, and a score that depends on each of them."""
    table = pd.DataFrame(random.normal(size=(200, 3)).round(2), columns=["age", "debt", "rent"])
    table["city"] = pd.Categorical(random.choice(["Graz", "Lima", "Oslo"], len(table)))
    table.to_csv("rows.csv", index=False)
    return table, table["age"] - table["debt"] + 2 * table["rent"].abs() + 2 * table["city"].cat.codes


def write_blend(random: np.random.Generator) -> list[str]:
    """Two classifiers with named columns and classes. `expected.csv` has the mean of their probabilities."""
    table, score = _write_table(random)
    labels = pd.qcut(score, 3, labels=CLASSES).astype(str)
    numbers = table.drop(columns="city")
    trees = lightgbm.LGBMClassifier(n_estimators=10, n_jobs=1, verbose=-1).fit(table, labels)
    linear = LogisticRegression().fit(numbers, labels)
    joblib.dump(trees, "trees.joblib")
    joblib.dump(linear, "linear.joblib")
    mean = (trees.predict_proba(table) + linear.predict_proba(numbers)) / 2
    pd.DataFrame(mean, columns=CLASSES).to_csv("expected.csv", index=False)
    return ["trees.joblib", "linear.joblib", "--allow-pickle", "--data", "rows.csv"]


def write_binary(random: np.random.Generator) -> list[str]:
    """A classifier with a decision threshold, which was trained on an array without column names."""
    table, score = _write_table(random)
    numbers = table.drop(columns="city")
    numbers.to_csv("rows.csv", index=False)
    model = FixedThresholdClassifier(LogisticRegression(), threshold=0.3, response_method="predict_proba")
    joblib.dump(model.fit(numbers.to_numpy(), np.where(score > score.median(), "stay", "churn")), "tuned.joblib")
    return ["tuned.joblib", "--allow-pickle", "--data", "rows.csv"]


def write_regressor(random: np.random.Generator) -> list[str]:
    """A booster with a categorical column."""
    table, score = _write_table(random)
    xgboost.XGBRegressor(n_estimators=10, n_jobs=1, enable_categorical=True).fit(table, score).save_model("price.ubj")
    return ["price.ubj", "--data", "rows.csv"]


def write_texts(random: np.random.Generator) -> list[str]:
    """A BERT classifier, and texts of which some are too long for it."""
    torch.manual_seed(random.integers(2**31))
    config = transformers.BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, **_TRANSFORMER)
    transformers.BertForSequenceClassification(config).save_pretrained("bert")
    vocabulary = {word: index for index, word in enumerate(WORDS)}
    transformers.BertTokenizer(vocab=vocabulary, model_max_length=12).save_pretrained("bert")
    texts = [" ".join(random.choice(WORDS[5:], length)).title() for length in range(2, 26, 2)]
    pd.DataFrame({"text": texts}).to_csv("rows.csv", index=False)
    return [_export("bert"), "--text"]


def write_photos(random: np.random.Generator) -> list[str]:
    """A ViT classifier whose processor resizes and crops, and photos that are not square."""
    torch.manual_seed(random.integers(2**31))
    config = transformers.ViTConfig(image_size=16, patch_size=4, **_TRANSFORMER)
    transformers.ViTForImageClassification(config).save_pretrained("vit")
    transformers.BitImageProcessor(size={"shortest_edge": 19}, crop_size=16).save_pretrained("vit")
    Path("photos").mkdir()
    for index, size in enumerate([(90, 60), (50, 80), (120, 45), (64, 70)]):
        make_photo(*size, seed=random.integers(2**31)).save(f"photos/{index}.png")
    return [_export("vit"), "--image", "any"]


def _export(repository: str) -> str:
    result = CliRunner().invoke(app, ["export", "--to", "exported", repository], catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    return "exported"
