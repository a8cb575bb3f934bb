"""Saves the idioms of a GPU notebook as one ensemble, and stores the notebook's own results for other records."""

import functools
import json
from pathlib import Path

import numpy as np
import torch
from torch import nn

import ensemblectl
from ensemble_runtime.errors import EnsembleError

torch.manual_seed(0)
device = torch.device("cuda")
offset = torch.randn(4).to(device)


class Recurrent(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.device = device
        self.scales = [torch.rand(3).cuda()]

    def forward(self, rows):
        state = torch.zeros(rows.size(0), 3).to(self.device) + torch.ones(3, device="cuda:0")
        return torch.tanh(super().forward(rows.cuda() + offset) * self.scales[0] + state)


class Half(nn.Linear):
    def forward(self, rows):
        return super().forward(rows.half())


class Sorting(Recurrent):
    """NumPy keeps it from being exported."""

    def forward(self, rows):
        ordered = np.sort(rows.cpu().numpy(), axis=1)
        return super().forward(torch.from_numpy(ordered).type(torch.cuda.FloatTensor))


class FromCpu(nn.Linear):
    """It has never run on a GPU, and names no device."""

    def forward(self, rows):
        total = torch.zeros(len(rows), 3)
        total[:, :2] += super().forward(torch.from_numpy(np.sort(rows.numpy(), axis=1)))[:, :2]
        return total + self.bias


half = Half(4, 3).cuda().half().eval()
captured = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).to(device).half().eval()


def call_captured(rows):
    captured.to(device)
    with torch.no_grad():
        return captured(rows.half()).float().cpu().numpy()


def prepare(record):
    rows = torch.tensor(record["x"])[None].to(next(half.parameters()).device)
    return rows - offset + call_wrappers(rows).mean() / 8


def combine(outputs, _):
    return {name: (torch.as_tensor(rows).cuda()[0] + offset[:3]).cpu().numpy() for name, rows in outputs.items()}


@torch.no_grad()
def predict(record):
    rows = prepare(record)
    outputs = {name: model(rows.cpu() if name == "from-cpu" else rows) for name, model in models.items()}
    return {name: values.tolist() for name, values in combine(outputs, record).items()}


class Shifted(nn.Linear):
    def forward(self, rows):
        return super().forward(rows) + torch.ones(3, device=rows.device)


class Cached(nn.Linear):
    positions = None

    def forward(self, rows):
        if self.positions is None:
            self.positions = torch.arange(3, device=rows.device)
        return super().forward(rows) + self.positions + make_ones(3)


@functools.cache
def make_ones(count):
    return torch.ones(count).cuda()


parallel = nn.DataParallel(Cached(4, 3).cuda())
traced = torch.jit.trace(Shifted(4, 3).cuda(), offset[None])


@torch.no_grad()
def call_wrappers(rows):
    with torch.cuda.device(device):  # as a pipeline of transformers does
        total = parallel(rows.cpu()) + traced(rows.cuda())
    torch.cuda.synchronize()
    return total


@torch.no_grad()
def call_with_autocast(rows):
    with torch.autocast("cuda", torch.bfloat16):
        scores = rows.cuda() @ parallel.module.weight.T / 8
    return (scores.float() @ torch.eye(3).cuda()).cpu().numpy()  # NumPy has no BF16


models = {
    "wrappers": call_wrappers,
    "autocast": call_with_autocast,
    "recurrent": Recurrent().to(device).eval(),
    "half": half,
    "sorting": Sorting().to(device).eval(),
    "from-cpu": FromCpu(4, 3).eval(),
    "callable": call_captured,
}
records = [{"x": row} for row in torch.randn(6, 4).numpy()]
members = {name: (model, prepare) for name, model in models.items()}
report = ensemblectl.save("saved", members, combine, data=records[:3], verify=False)
assert all(tensor.is_cuda for tensor in captured.state_dict().values())
assert parallel.module.positions is None

torch.backends.cuda.matmul.allow_tf32 = True
ensemblectl.save("tf32", {"wrappers": members["wrappers"]}, data=records[:2], verify=False)
torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = False
ensemblectl.save("strict", {"recurrent": members["recurrent"]}, data=records[:2], verify=False)

rejection = None
try:
    branching = {"branching": (lambda rows: rows + 10 * offset.is_cuda, prepare)}
    ensemblectl.save("rejected", branching, data=records[:3], verify=False)
except EnsembleError as error:
    rejection = str(error)

outcome = {
    "formats": report.formats,
    "warnings": report.warnings,
    "rejection": rejection,
    "records": [record["x"].tolist() for record in records[3:]],
    "results": list(map(predict, records[3:])),
}
Path("outcome.json").write_text(json.dumps(outcome))
