"""Saves functions that use a GPU in different ways, and stores their reports and their results for other records."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import nn

import ensemblectl

torch.manual_seed(0)
records = [{"x": row} for row in torch.randn(5, 4).tolist()]
outcome = {"records": records[3:]}


def save(name, members, function, *, verify=False, **options):
    weights = read_weights()
    report = ensemblectl.save(name, members, predict=function, data=records[:3], verify=verify, **options)
    assert read_weights() == weights
    fields = ("formats", "calls", "placement", "warnings", "devices")
    outcome[name] = {field: getattr(report, field) for field in fields} | {"results": list(map(function, records[3:]))}


def read_weights():
    return [(tensor.device, tensor.tolist()) for tensor in nn.ModuleList(folds.values()).state_dict().values()]


class AnyDevice(nn.Linear):
    def forward(self, rows):
        with torch.autocast(rows.device.type):
            return super().forward(rows).float()


folds = {
    "parallel": nn.DataParallel(nn.Linear(4, 3).cuda()).eval(),
    "moved": nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).eval(),
    "half": nn.Linear(4, 3).cuda().half().eval(),
    "brain": nn.Linear(4, 3).cuda().eval(),
    "inside": AnyDevice(4, 3).cuda().eval(),
    "full": nn.Linear(4, 3).cuda().eval(),
}


@torch.no_grad()
def blend(record):
    rows = torch.tensor([record["x"]]).cuda()
    with torch.autocast("cuda", torch.float16):
        scores = [folds[name].cuda()(rows) for name in ("parallel", "moved")]
    with torch.autocast("cuda", torch.bfloat16):
        scores.append(folds["brain"](rows))
    scores += [folds["half"](rows.half()), folds["inside"](rows), folds["full"](rows)]
    return torch.cat([each.float() for each in scores]).mean(dim=0).cpu().tolist()


save("split", folds, blend)

fold = nn.Linear(4, 3).cuda().eval()
detector = nn.Linear(4, 4).cuda().half().eval()
spare = nn.Embedding(2**15, 2**10).cuda()  # 128 MiB, which no record of the sample reads


@torch.no_grad()
def detect(record):
    rows = torch.tensor([record["x"]]).cuda()
    if record["x"][0] > 100:
        Path(os.environ["STUB_CUDA_FAULT"]).touch()
        try:
            rows += spare.weight[0, :4]
            rows.cpu()
        except RuntimeError:
            if record["x"][0] > 200:
                return [0.0, 0.0, 0.0]
            raise
    region = detector(rows.half())
    if "DEVICE_LOG" in os.environ:
        with Path(os.environ["DEVICE_LOG"]).open("a") as log:
            print(region.device.type, region.dtype, file=log)
    return fold(region.float())[0].tolist()


save("saved", {"fold": fold}, detect, verify=True)


@torch.no_grad()
def filter_volume(record):
    volume = torch.tensor(record["x"]).cuda().expand(2**19, 4).clamp(min=0)
    return fold(volume[:1])[0].tolist()


@torch.no_grad()
def flip_photo(record):
    photo = torch.tensor(record["x"]).expand(2**17, 4).contiguous().cuda()
    return [fold(photo.flip(axes))[0].tolist() for axes in ([0], [1], [0, 1])]


def take_gradients(record):
    rows = torch.tensor([record["x"]], device="cuda", requires_grad=True)
    return torch.autograd.grad(fold(rows).sum(), rows)[0][0].tolist()


def detect_in_thread(record):
    rows = torch.tensor([record["x"]]).cuda()
    with ThreadPoolExecutor(1) as pool:
        region = pool.submit(full, rows).result().detach()
    return fold(rows).tolist()[0] + region.tolist()[0]


def reject_observer(record):
    assert not torch.utils._python_dispatch.is_in_torch_dispatch_mode()
    return fold(torch.tensor([record["x"]]).cuda())[0].tolist()


full = folds["full"]
save("thread", {"fold": fold}, detect_in_thread)
save("opaque", {"fold": fold}, reject_observer)
save("volume", {"fold": fold}, filter_volume)
save("flips", {"fold": fold}, flip_photo)
save("gradients", {"fold": fold}, take_gradients)
save("only-cpus", {"fold": fold}, filter_volume, manifest={"spec": {"devices": {"kinds": ["CPU"]}}})
save("no-gpu", {}, lambda record: sum(record["x"]))
Path("outcome.json").write_text(json.dumps(outcome))
