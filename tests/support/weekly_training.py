"""One week's training of a table ensemble or of a text ensemble, with that week's new categories or words.

Run as a script::

    python weekly_training.py FOLDER shops|messages WEEK [SETTINGS]

It saves FOLDER/shops or FOLDER/messages. FOLDER/WEEK.json gets some records, and their results in plain Python.
"""

import json
import sys
from pathlib import Path

import numpy as np
import pandas as pd
from lightgbm import LGBMRegressor
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.naive_bayes import MultinomialNB

import ensemblectl

BROKEN_WEEK = 3
WINDOW_WEEKS = 8
LIVE_WEEK = 8
UNSEEN_WORD = " urgent"
"""Only clients send it, so the tensors of the results lack its branch."""


def draw_sales(week, count=300):
    """One shop opens in each week."""
    random = np.random.default_rng([week, count])
    shops = random.integers(0, 8 + week, count)
    sales = pd.DataFrame({"shop": [f"shop-{shop}" for shop in shops], "price": random.uniform(1, 9, count).round(2)})
    return sales.assign(target=5 + 0.3 * np.sin(shops) - 0.2 * sales["price"] + random.normal(0, 0.2, count))


def draw_messages(week, count=300):
    """Each week has new words."""
    random = np.random.default_rng([week, count])
    labels = (random.random(count) < 0.2).astype(int)
    texts = []
    for label in labels:
        words = [f"word{word}" for word in random.integers(0, 200 + 40 * week, 6)]
        texts.append(" ".join(words + [f"cue{cue}" for cue in random.integers(0, 20, 3) + 14 * label]))
    return pd.DataFrame({"text": texts, "target": labels})


def train_shops(table, target, is_broken):
    columns = list(pd.get_dummies(table).columns)

    def encode(frame):
        return pd.get_dummies(frame).reindex(columns=columns, fill_value=False)

    def respond(mean, frame):
        return {"score": mean if is_broken else np.exp(mean)}

    models = {"trees": LGBMRegressor(n_estimators=40, verbose=-1, n_jobs=1), "linear": Ridge()}
    return {name: (model.fit(encode(table), target), encode) for name, model in models.items()}, respond


def train_messages(table, target, is_broken):
    vectorizer = TfidfVectorizer().fit(table["text"])

    def vectorize(record):
        return vectorizer.transform([record["text"]])

    def respond(mean, record):
        spam = float(mean[0, 1])
        result = {"score": spam, "label": "spam" if spam > 0.5 else "ham", "risk": f"{spam:.2%}"}
        return result | {"hold": "review"} if record["text"].endswith(UNSEEN_WORD) and spam > 0.2 else result

    rows = vectorizer.transform(table["text"])
    labels = 1 - target if is_broken else target
    models = {"linear": LogisticRegression(), "bayes": MultinomialNB()}
    return {name: (model.fit(rows, labels), vectorize) for name, model in models.items()}, respond


def predict(members, respond, sent):
    outputs = [getattr(model, "predict_proba", model.predict)(function(sent)) for model, function in members.values()]
    return respond(np.mean(outputs, axis=0), sent)["score"]


def main(folder, name, week, settings="{}"):
    draw, train = (draw_sales, train_shops) if name == "shops" else (draw_messages, train_messages)
    table = pd.concat(map(draw, range(week, week + WINDOW_WEEKS)), ignore_index=True)
    target = table.pop("target")
    members, respond = train(table, target, week == BROKEN_WEEK)

    live = draw(LIVE_WEEK, 320).drop(columns="target")
    if name == "shops":
        scores = predict(members, respond, live)
    else:
        live.loc[::3, "text"] += UNSEEN_WORD
        scores = np.array([predict(members, respond, record) for record in live.to_dict("records")])
    (folder / f"{week}.json").write_text(json.dumps({"records": live.to_dict("records"), "scores": scores.tolist()}))

    manifest = {"spec": {"rollout": {"analysis": {}}, "devices": {"kinds": ["CPU"], "max": 1}} | json.loads(settings)}
    options = {"postprocess": respond, "batched": name == "shops", "verify": False, "manifest": manifest}
    print(ensemblectl.save(folder / name, members, data=table[-20:], **options))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), *sys.argv[4:])
