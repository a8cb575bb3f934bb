"""Further shapes of ensembles. Each is saved once, and serves records that `save` never saw."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import nn

import ensemblectl
from ensemblectl import Ensemble
from support.saving import (
    assert_same_results,
    assert_serves,
    make_customers,
    make_tokenizer,
    softmax,
    write_photos,
)

pytestmark = pytest.mark.slow

REVIEWS = ["the essay is long", "short essay", "the café is short", "long long long", "is the essay short"] * 4
NEW_REVIEWS = ["", "unknown words only", "the long essay " * 400, "café"]


def test_texts_through_a_sparse_matrix_and_a_pipeline(tmp_path):
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import LogisticRegression
    from sklearn.naive_bayes import MultinomialNB
    from sklearn.pipeline import make_pipeline
    from xgboost import XGBClassifier

    labels = ["long" in review for review in REVIEWS]
    vectorizer = TfidfVectorizer().fit(REVIEWS)

    def vectorize(frame):
        return vectorizer.transform(frame.review)

    members = {
        "linear": (LogisticRegression().fit(vectorizer.transform(REVIEWS), labels), vectorize),
        "trees": (XGBClassifier(n_estimators=5).fit(vectorizer.transform(REVIEWS), labels), vectorize),
        "bayes": (make_pipeline(TfidfVectorizer(), MultinomialNB()).fit(REVIEWS, labels), lambda frame: frame.review),
    }
    sample = pd.DataFrame({"review": REVIEWS})
    report = ensemblectl.save(tmp_path / "reviews", members, data=sample, batched=True, verify=False)
    assert (report.formats["linear"], report.formats["trees"]) == ("Python", "Python")  # they get the sparse matrix

    unseen = pd.DataFrame({"review": NEW_REVIEWS})
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen)
    expected = np.mean([model.predict_proba(function(unseen)) for model, function in members.values()], axis=0)
    assert_same_results(served, expected)


def make_bert(head):
    import transformers

    sizes = {"vocab_size": 9, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return getattr(transformers, head)(transformers.BertConfig(**sizes, intermediate_size=16, num_labels=3)).eval()


def test_token_classification_with_a_label_for_each_token(tmp_path):
    tokenizer = make_tokenizer()
    folds = [make_bert("BertForTokenClassification") for _ in range(2)]

    def tokenize(item):
        return tokenizer(item["text"], truncation=True, max_length=512, return_tensors="np")

    def label(outputs, item):
        scores = np.mean([softmax(output["logits"][0]) for output in outputs.values()], axis=0)
        return {"tags": [f"tag {index}" for index in scores.argmax(1)], "scores": scores}

    members = {f"fold{index}": (fold, tokenize) for index, fold in enumerate(folds)}
    report = ensemblectl.save(tmp_path / "tags", members, label, data=[{"text": REVIEWS[0]}], verify=False)

    def plain(item):
        arguments = {name: torch.tensor(values) for name, values in tokenize(item).items()}
        outputs = {name: {"logits": fold(**arguments).logits.detach().numpy()} for name, (fold, _) in members.items()}
        return label(outputs, item)

    assert_serves(report.manifest, [{"text": text} for text in NEW_REVIEWS], plain)


def test_batched_tokenizer_that_pads_beside_a_tree_model(tmp_path):
    from lightgbm import LGBMRegressor

    tokenizer = make_tokenizer()
    bert = make_bert("BertForSequenceClassification")
    trees = LGBMRegressor(n_estimators=5, min_child_samples=1, verbose=-1)

    def tokenize(frame):
        return tokenizer(frame.review.tolist(), padding=True, truncation=True, max_length=64, return_tensors="pt")

    def measure(frame):
        return pd.DataFrame({"length": frame.review.str.len(), "stars": frame.stars})

    def blend(outputs, frame):
        return pd.DataFrame({"score": outputs["bert"].logits[:, 0] + outputs["trees"], "stars": frame.stars})

    sample = pd.DataFrame({"review": REVIEWS, "stars": np.arange(20) % 5})
    members = {"bert": (bert, tokenize), "trees": (trees.fit(measure(sample), np.arange(20)), measure)}
    report = ensemblectl.save(tmp_path / "reviews", members, blend, data=sample, batched=True, verify=False)

    unseen = pd.DataFrame({"review": NEW_REVIEWS, "stars": [1, 9, 3, 4]})
    with Ensemble.load(report.manifest) as ensemble:
        served = ensemble.predict(unseen)
    scores = bert(**tokenize(unseen)).logits[:, 0].detach().numpy() + trees.predict(measure(unseen))
    assert_same_results(served, [{"score": score} for score in scores])


def test_torchvision_transforms_with_torchscript_and_a_soft_vote(tmp_path):
    from torchvision import transforms

    def make_network():
        return nn.Sequential(nn.Conv2d(3, 4, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 3)).eval()

    steps = transforms.Compose([transforms.Resize(40), transforms.CenterCrop(32), transforms.ToTensor()])

    def read(item):
        return steps(Image.open(item["photo"]).convert("RGB")).unsqueeze(0)

    class Spectrum(nn.Module):
        def forward(self, photos):  # ONNX has no such operator
            return torch.fft.rfft2(photos).abs().mean((2, 3))

    networks = {"scripted": torch.jit.script(make_network()), "half": make_network().half()}
    networks["traced"] = torch.jit.trace(Spectrum(), torch.ones(2, 3, 32, 32))
    members = {name: (network, read) for name, network in networks.items()}
    sample = [{"photo": path} for path in write_photos(tmp_path / "sample", [(64, 48)])]
    report = ensemblectl.save(tmp_path / "photos", members, data=sample, rule="SoftVote", verify=False)
    assert list(report.formats.values()) == ["ONNX", "ONNX", "TorchScript"]

    def plain(item):
        return np.mean([softmax(net.float()(read(item)).detach().numpy()[0]) for net in networks.values()], axis=0)

    Image.open(sample[0]["photo"]).convert("L").resize((20, 200)).save(tmp_path / "gray.png")
    assert_serves(report.manifest, [{"photo": tmp_path / "gray.png"}], plain)


def test_network_with_embeddings_beside_wrapped_estimators_on_nullable_columns(tmp_path):
    from sklearn.calibration import CalibratedClassifierCV
    from sklearn.ensemble import HistGradientBoostingClassifier, IsolationForest

    class Embeddings(nn.Module):
        def __init__(self):
            super().__init__()
            self.plans = nn.Embedding(4, 2)
            self.head = nn.Linear(4, 1)

        def forward(self, numbers, plans):
            return self.head(torch.cat([numbers, self.plans(plans)], 1)).squeeze()

    def make_table(count, seed):
        customers, churned = make_customers(count, seed)
        dtypes = {"tenure": "Int64", "plan": pd.CategoricalDtype(["basic", "plus", "premium"]), "region": "string"}
        return customers.astype(dtypes).assign(customer=2**60 + np.arange(count)), churned

    def to_numbers(item):
        return np.array([[0 if pd.isna(item[name]) else item[name] / 100 for name in ("tenure", "charges")]])

    def to_arguments(item):
        codes = {"basic": 1, "plus": 2, "premium": 3}
        return {"numbers": to_numbers(item), "plans": np.array([codes.get(item["plan"], 0)])}

    def decide(outputs, item):
        risk = float(outputs["network"]) + outputs["calibrated"][0, 1]
        return {"risk": risk, "is_outlier": outputs["outliers"][0] == -1, "next": item["customer"] + 1}

    sample, churned = make_table(80, 0)
    numbers = np.concatenate([to_numbers(item) for item in sample.to_dict("records")])
    network = Embeddings()
    calibrated = CalibratedClassifierCV(HistGradientBoostingClassifier(max_iter=3), cv=2).fit(numbers, churned)
    outliers = IsolationForest(n_estimators=5, random_state=0).fit(numbers)
    members = {"network": (network, to_arguments), "calibrated": (calibrated, to_numbers)}
    members["outliers"] = (outliers, to_numbers)
    report = ensemblectl.save(tmp_path / "churn", members, decide, data=sample.head(10), verify=False)
    assert "Python" not in report.formats.values()

    def plain(item):
        arguments = to_arguments(item)
        logit = network(torch.tensor(arguments["numbers"]).float(), torch.tensor(arguments["plans"])).detach()
        outputs = {
            "calibrated": calibrated.predict_proba(to_numbers(item)),
            "outliers": outliers.predict(to_numbers(item)),
        }
        return decide({"network": logit, **outputs}, item)

    unseen, _ = make_table(40, 1)
    unseen.loc[:3, "tenure"] = pd.NA
    assert_serves(report.manifest, unseen.to_dict("records"), plain)
