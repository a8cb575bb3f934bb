"""A script that saves two photo classifiers, with a package that pandas imports lazily and one from a local wheel.

It leaves the saved folder's files in the working directory, with records.json and expected.json for other photos.
"""

import base64
import json
import sys
from io import BytesIO
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import torch
from scipy.special import softmax
from whale_features import normalize

import ensemblectl


def build_network(width):
    features = [torch.nn.Conv2d(3, width, 8, stride=8), torch.nn.ReLU(), torch.nn.AvgPool2d(7), torch.nn.Flatten()]
    return torch.nn.Sequential(*features, torch.nn.Linear(16 * width, 5)).eval()


def write_photo(name):
    pixels = random.integers(0, 256, (3, 4, 3), dtype=np.uint8)
    cv2.imwrite(name, cv2.resize(pixels, (320, 240)))
    return {"photo": Path(name)}


def flip(item):
    x = normalize(cv2.resize(cv2.imread(str(item["photo"])), (224, 224)))
    return np.stack([x, x[..., ::-1]])


def blend(outputs, item):
    priors = pd.read_excel(BytesIO(sheet))["prior"].to_numpy()  # only this call imports openpyxl
    return priors * np.mean([softmax(y, axis=1).mean(0) for y in outputs.values()], axis=0)


def predict(item):
    with torch.no_grad():
        rows = torch.from_numpy(flip(item))
        return blend({"b0": net0(rows).numpy(), "b4": net4(rows).numpy()}, item).tolist()


random = np.random.default_rng(int(sys.argv[1]))
torch.manual_seed(int(sys.argv[1]))
net0 = build_network(4)
net4 = build_network(8)
pd.DataFrame({"prior": [0.5, 1.0, 1.5, 2.0, 2.5]}).to_excel("priors.xlsx")
sheet = Path("priors.xlsx").read_bytes()

ensemblectl.save("whales", {"b0": (net0, flip), "b4": (net4, flip)}, combine=blend, data=[write_photo("a.jpg")])

items = [write_photo("b.jpg"), write_photo("c.jpg")]
records = [{"photo": {"b64": base64.b64encode(item["photo"].read_bytes()).decode()}} for item in items]
Path("records.json").write_text(json.dumps(records))
Path("expected.json").write_text(json.dumps(list(map(predict, items))))
for path in Path("whales").iterdir():
    path.rename(path.name)
