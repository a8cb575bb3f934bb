"""A project of unseen_projects.py: a small photo and its mirror image, for two networks of torchvision."""

from __future__ import annotations

import base64
import io
from typing import Any

import numpy as np
import torch
from PIL import Image
from torchvision import models, transforms

CLASSES = ("nevus", "melanoma", "keratosis")
ARCHITECTURES = ("mobilenet_v3_small", "shufflenet_v2_x0_5")
SIZE = 96


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The records are JPEG files of smooth random colors."""
    torch.manual_seed(0)
    for name in ARCHITECTURES:
        model = models.get_model(name, num_classes=len(CLASSES))
        with torch.no_grad():  # without statistics of real activations, all photos would get the same logits
            for _ in range(30):
                model(torch.randn(4, 3, SIZE, SIZE))
        torch.save(model.state_dict(), f"{name}.pth")

    random = np.random.default_rng(9)
    records = []
    for _ in range(532):
        file = io.BytesIO()
        Image.fromarray(random.integers(256, size=(6, 8, 3), dtype=np.uint8)).resize((160, 120)).save(file, "JPEG")
        records.append({"photo": base64.b64encode(file.getvalue()).decode()})
    return records


class Service:
    """Classifies a skin lesion."""

    def __init__(self) -> None:
        normalization = transforms.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
        self.transform = transforms.Compose([transforms.Resize((SIZE, SIZE)), transforms.ToTensor(), normalization])
        self.models = [models.get_model(name, num_classes=len(CLASSES)).eval() for name in ARCHITECTURES]
        for name, model in zip(ARCHITECTURES, self.models, strict=True):
            model.load_state_dict(torch.load(f"{name}.pth"))

    @torch.no_grad()
    def predict(self, record: dict[str, Any]) -> dict[str, float]:
        """Return the probability of each class."""
        photo = self.transform(Image.open(io.BytesIO(base64.b64decode(record["photo"]))).convert("RGB"))
        views = torch.stack([photo, photo.flip(2)])
        probabilities = torch.cat([model(views).softmax(dim=1) for model in self.models]).mean(dim=0)
        return dict(zip(CLASSES, probabilities.tolist(), strict=True))


def load_service() -> Service:
    """See projects.py."""
    return Service()
