"""Trains two Lightning modules, saves them with their trainers attached, and serves other records."""

import lightning
import numpy as np
import torch
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import ensemblectl
from support.saving import assert_serves, softmax


class Classifier(lightning.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.recurrent = nn.GRU(2, width, batch_first=True)
        self.head = nn.Sequential(nn.Dropout(0.3), nn.Linear(width, 3))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)

    def forward(self, steps):
        state = torch.zeros(1, steps.size(0), self.hparams.width, device=self.device)
        return self.head(self.recurrent(steps, state)[0][:, -1])

    def training_step(self, batch, _):
        steps, labels = batch
        logits = self(steps)
        self.accuracy(logits, labels)
        self.log("accuracy", self.accuracy)
        return nn.functional.cross_entropy(logits, labels)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class SortingClassifier(Classifier):
    """NumPy keeps it from being exported."""

    def forward(self, steps):
        return super().forward(torch.from_numpy(np.sort(steps.cpu().numpy(), axis=1)).to(self.device))


def train(module):
    batches = DataLoader(TensorDataset(torch.randn(16, 6, 2), torch.randint(3, (16,))), batch_size=8)
    lightning.Trainer(max_epochs=1, accelerator="cpu").fit(module, batches)
    return module.eval()


def prepare(record):
    return torch.tensor(record["steps"])[None].to(modules["plain"].device)


def combine(outputs, _):
    return softmax(outputs["plain"] + outputs["sorting"])[0]


@torch.no_grad()
def predict(record):
    return combine({name: module(prepare(record)).numpy() for name, module in modules.items()}, record)


def make_records(*lengths):
    return [{"steps": torch.randn(length, 2).numpy()} for length in lengths]


torch.manual_seed(0)
modules = {"plain": train(Classifier(8)), "sorting": train(SortingClassifier(4))}
members = {name: (module, prepare) for name, module in modules.items()}
report = ensemblectl.save("saved", members, combine, data=make_records(6, 9, 6))
assert report.formats == {"plain": "ONNX", "sorting": "Python"}
assert_serves(report.manifest, make_records(1, 7, 40), predict)
