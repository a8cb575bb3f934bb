"""Saves one GPU function with its folds as members, and without members. It stores the results for other records."""

import json
from pathlib import Path

import torch
from torch import nn

import ensemblectl

torch.manual_seed(0)
folds = {
    "parallel": nn.DataParallel(nn.Linear(4, 3).cuda()).eval(),
    "moved": nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).eval(),
}


@torch.no_grad()
def predict(record):
    rows = torch.tensor([record["x"]]).cuda()
    with torch.autocast("cuda", torch.float16):
        scores = [fold.cuda()(rows).float() for fold in folds.values()]
    return torch.cat(scores).mean(dim=0).cpu().tolist()


def read_weights():
    return [(tensor.device, tensor.tolist()) for tensor in nn.ModuleDict(folds).state_dict().values()]


records = [{"x": row} for row in torch.randn(5, 4).tolist()]
weights = read_weights()
split = ensemblectl.save("split", folds, predict=predict, data=records[:3], verify=False)
assert split.formats == dict.fromkeys(folds, "ONNX"), split
assert set(split.calls.values()) == {"its calls are planned"}, split
assert read_weights() == weights

results = list(map(predict, records[3:]))
weights = read_weights()
settings = {"spec": {"devices": {"kinds": ["GPU"]}}}
ensemblectl.save("whole", {}, predict=predict, data=records[:3], verify=False, manifest=settings)
assert read_weights() == weights
Path("outcome.json").write_text(json.dumps({"records": records[3:], "results": results}))
