"""The user's side of saved.py: the models and the functions that `save` and mosec both get."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pandas as pd

NETWORKS = ("resnet18.a1_in1k", "resnet50.a1_in1k")
CATEGORIES = tuple(f"category_{index}" for index in range(8))
MEAN = np.array([0.485, 0.456, 0.406], np.float32)
STD = np.array([0.229, 0.224, 0.225], np.float32)


def load_networks() -> dict[str, Any]:
    """Return timm's pretrained ResNets."""
    import timm

    return {name.partition(".")[0]: timm.create_model(name, pretrained=True).eval() for name in NETWORKS}


def flip_photo(item: Mapping[str, Any]) -> np.ndarray:
    """Return a photo and its mirror image."""
    pixels = cv2.cvtColor(cv2.imread(str(item["photo"])), cv2.COLOR_BGR2RGB)
    resized = cv2.resize(pixels, (224, 224), interpolation=cv2.INTER_CUBIC)
    planes = ((resized.astype(np.float32) / 255 - MEAN) / STD).transpose(2, 0, 1)
    return np.stack([planes, planes[..., ::-1]])


def blend_photo(outputs: Mapping[str, np.ndarray], item: Mapping[str, Any]) -> np.ndarray:
    """Return the mean probabilities of all members and flips."""
    logits = np.concatenate(list(outputs.values()))
    exponentials = np.exp(logits - logits.max(axis=1, keepdims=True))
    return (exponentials / exponentials.sum(axis=1, keepdims=True)).mean(axis=0)


def classify_photo(networks: Mapping[str, Any], item: Mapping[str, Any]) -> np.ndarray:
    """Return the same probabilities from one function, which calls the networks itself."""
    import torch

    flips = torch.from_numpy(flip_photo(item))
    with torch.no_grad():
        logits = torch.cat([network(flips) for network in networks.values()])
    return logits.softmax(dim=1).mean(dim=0).numpy()


def load_booster(path: Path) -> Any:
    """Return a fold of records_models.py as its library's object."""
    if path.suffix == ".txt":
        import lightgbm

        return lightgbm.Booster(model_file=path)
    if path.suffix == ".ubj":
        import xgboost

        return xgboost.Booster(model_file=path)
    import catboost

    return catboost.CatBoostClassifier().load_model(str(path))


def engineer(frame: pd.DataFrame) -> pd.DataFrame:
    """Apply three lines of feature engineering."""
    frame["number_0"] = frame["number_0"].fillna(0).clip(-2, 2)
    frame["number_1"] = frame["number_1"] - frame["number_2"].fillna(0)
    frame["number_3"] = frame["number_3"].where(frame["category_0"] != "value_00", 0)
    return frame


def clean_and_cast(frame: pd.DataFrame) -> pd.DataFrame:
    """Fill and clip a number, and cast the eight columns of strings to categories."""
    frame["number_0"] = frame["number_0"].fillna(0).clip(-2, 2)
    for name in CATEGORIES:
        frame[name] = frame[name].astype("category")
    return frame


def blend_records(outputs: Mapping[str, np.ndarray], frame: pd.DataFrame) -> np.ndarray:
    """Return the mean probability of the positive class. CatBoost also returns that of the other."""
    return np.mean([values[:, 1] if values.ndim == 2 else values for values in outputs.values()], axis=0)
