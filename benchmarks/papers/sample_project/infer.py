"""Classifies a photo with the folds in weights/, as an ordinary project would. It imports nothing of Ensembles."""

import base64
import io
import json
from pathlib import Path

import numpy as np
import torch
from networks import Classifier
from PIL import Image

CONFIG = json.loads(Path("config.json").read_text())


def load_fold(file):
    model = Classifier(CONFIG["architecture"])
    model.load_state_dict(torch.load(file))
    return model.eval().cuda()


folds = [load_fold(file) for file in sorted(Path("weights").glob("*.pt"))]


def predict(record):
    photo = Image.open(io.BytesIO(base64.b64decode(record["photo"]))).convert("RGB")
    pixels = np.array(photo.resize((CONFIG["size"], CONFIG["size"]))).transpose(2, 0, 1)
    views = torch.from_numpy(np.stack([pixels, pixels[:, :, ::-1]])).cuda()
    with torch.no_grad():
        probabilities = torch.cat([fold(views) for fold in folds]).mean(0)
    return {"probabilities": probabilities[CONFIG["classes"]].tolist()}
