"""Loads torch members as a cell on a GPU does. Each function asserts which of their batches replay a CUDA graph."""

import hashlib
from pathlib import Path

import numpy as np
import torch
from torch import nn

import ensemblectl
from ensemble_runtime.config import Device, Engines, Member, TensorSpec
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members.gpu_graphs import SPARE_BYTES_KEY, compile_blocking
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.modules.graphs import Graph
from support.saving import read_spec

GPU = Device(name="gpu0", kind="GPU", type="any", memory_bytes=2**32)
GRAPHS = "torch.stream.cuda-graph"
PINNED = Engines(pin=(GRAPHS,))
BATCH_SIZE = 4
random = np.random.default_rng(0)
replayed_shapes = []


def record_replay(graph, arguments, replay=Graph.replay):
    replayed_shapes.append(tuple(arguments.tensors[0].shape))
    return replay(graph, arguments)


Graph.replay = record_replay


class Cell:
    def __init__(self, path, source, inputs, outputs, engines=PINNED, **fields):
        source = source | {"uri": path.absolute().as_uri(), "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
        member = Member(name="m", model=source, engines=engines, **fields)
        self.cache = TuningCache(MemoryStore())
        self.reference = load_member(member, path, inputs, outputs, GPU, cache=self.cache)
        overlaps = all(spec.fixed for spec in (*inputs, *outputs))
        self.model = compile_blocking(member, self.reference, inputs, BATCH_SIZE, self.cache, overlaps=overlaps)

    def replays(self, rows):
        """Return whether a batch has replayed a graph, once its results have been compared."""
        replayed_shapes.clear()
        np.testing.assert_allclose(self.model.predict([rows]), self.reference.predict([rows]), rtol=0.01, atol=1e-4)
        return bool(replayed_shapes)


class Tagger(nn.Module):
    """Accepts 20 tokens. On a GPU, a further one would fail an assertion."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(50, 3)
        self.positions = nn.Embedding(20, 3)

    def forward(self, ids):
        return self.words(ids) + self.positions(torch.arange(ids.shape[1], device=ids.device))


def load_tagger(kind, **fields):
    path = Path("tagger.pt2" if kind == "TorchExport" else "tagger.pt")
    example = (torch.ones(2, 5, dtype=torch.int64),)
    if kind == "TorchExport":
        axes = [{0: torch.export.Dim.AUTO, 1: torch.export.Dim.AUTO}]
        torch.export.save(torch.export.export(Tagger().eval(), example, dynamic_shapes=axes), path)
    else:
        torch.jit.trace(Tagger().eval(), example).save(path)
    ids = TensorSpec(name="ids", datatype="INT64", shape=(-1,), max_length=300)
    tags = TensorSpec(name="tags", datatype="FP32", shape=(-1, 3), max_length=300)
    return Cell(path, {"format": kind}, (ids,), (tags,), **fields)


def check_common_shape_of_a_model_file_gets_a_graph():
    for kind in ("TorchScript", "TorchExport"):
        cell = load_tagger(kind)
        assert cell.cache.list_active() == [GRAPHS]
        assert cell.cache[SPARE_BYTES_KEY] > 0
        replays = [cell.replays(random.integers(50, size=(2, 7))) for _ in range(5)]
        assert replays == [False, False, True, True, True], "the third call verifies the new graph"
        assert not cell.replays(random.integers(50, size=(2, 9)))


def check_disabled_graphs_are_not_captured():
    cell = load_tagger("TorchScript", engines=Engines(disable=("*.cuda-graph",)))
    assert not any(cell.replays(random.integers(50, size=(2, 7))) for _ in range(5))
    assert not cell.cache[SPARE_BYTES_KEY]


class Unexportable(nn.Linear):
    def forward(self, rows):
        return super().forward(rows.bfloat16()).float()


def check_saved_module_gets_a_graph_for_each_batch_size():
    members = {"net": (Unexportable(4, 3).cuda().bfloat16().eval(), lambda record: record["x"][None].cuda())}
    records = [{"x": row} for row in torch.randn(4, 4)]
    ensemblectl.save("saved", members, lambda outputs, _: outputs["net"].tolist(), data=records, verify=False)
    spec = read_spec(Path("saved/ensemble.yaml"))
    (member,) = spec["members"]
    assert member["model"]["className"] == "SavedTorchMember"

    inputs = (TensorSpec(name=next(iter(member["inputs"])), datatype="FP32", shape=(4,)),)
    outputs = (TensorSpec(name="y", datatype="FP32", shape=(3,)),)
    cell = Cell(Path("saved/members/net.zip"), member["model"], inputs, outputs, precision=member["precision"])
    assert all(cell.replays(random.random((rows, 4), np.float32)) for rows in (1, 2, 3, 4))
    assert not cell.cache[SPARE_BYTES_KEY], "nothing is captured beside the streams of other members"


torch.manual_seed(0)
for name, check in list(globals().items()):
    if name.startswith("check_"):
        check()
