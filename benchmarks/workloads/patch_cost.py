"""Measures the host's CPU time for each patch of an nnU-Net ensemble of real size, beside another commit.

In the environment, BASE names the commit; a490328a by default. Each side profiles, plans and serves with its own
`ensemblectl up`. The other commit needs about 12 GiB of memory.
"""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np
import onnx
import onnxruntime
import psutil
import yaml
from onnx import TensorProto, helper, numpy_helper
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.harness.load import Target
from benchmarks.harness.servers import Server, ask, export_commit, free_port, wait_until_tuned
from benchmarks.harness.serving import processor_seconds
from ensemblectl.integrations.nnunet.importer import declare_serving

BASE = os.environ.get("BASE", "a490328a")
HERE = Path(__file__).parents[2]
OURS = "this tree"
PATCH_SHAPE = [1, 128, 128, 128]
LOGITS_SHAPE = [14, 128, 128, 128]
FOLDS = 5
FLIPS = 8
BASE_QUEUE_ROWS = 8
"""What `init` wrote at a490328a."""
PATCHES = 2
VOLUME_SHAPE = (1, 1, 192, 128, 128)
TARGET_SHARE = 0.2
_PATIENCE = 600
_ENSEMBLECTL = "from ensemble_operator.entry_points import ensemblectl; ensemblectl()"

SAMPLE_TRANSFORM = """
from ensemble_runtime.plugins import BatchTransform


class Sample(BatchTransform):
    def preprocess(self, inputs):
        return {"patch": inputs["volume"]}

    def postprocess(self, outputs):
        return {"sample": outputs["logits"][..., ::8, ::8, ::8].copy()}
"""
"""Stands in for the transform NnUNet, whose work is per scan. A sample of the logits keeps the response small."""


@dataclass(frozen=True)
class Cost:
    """The CPU seconds of one side for a patch, and its memory."""

    gateway: float
    combiner: float
    prediction: float
    """Including the networks."""
    total: float
    arena_bytes: int
    prediction_bytes: int


def get_gains(fold: int) -> np.ndarray:
    """Return the factor by which a fold multiplies the patch for each class."""
    variant = fold % 2  # equal files share a profile, which shortens the start
    return np.linspace(-1, 1 + variant, LOGITS_SHAPE[0], dtype=np.float32).reshape(1, -1, 1, 1, 1)


def write_fold(folder: Path, fold: int) -> Path:
    graph = helper.make_graph(
        [helper.make_node("Mul", ["patch", "gains"], ["logits"])],
        "fold",
        [helper.make_tensor_value_info("patch", TensorProto.FLOAT, ["rows", *PATCH_SHAPE])],
        [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["rows", *LOGITS_SHAPE])],
        [numpy_helper.from_array(get_gains(fold), "gains")],
    )
    path = folder / f"fold-{fold}.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


def pin_file(path: Path) -> dict[str, str]:
    return {"uri": path.as_uri(), "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}


def write_manifest(folder: Path, folds: list[Path], serving: dict[str, object]) -> Path:
    """Write the manifest of `init`, with a stand-in for the transform that reads and writes files."""
    code = folder / "sample.py"
    code.write_text(SAMPLE_TRANSFORM)
    volume = {"name": "volume", "datatype": "FP32", "shape": list(VOLUME_SHAPE[1:])}
    sample = {"name": "sample", "datatype": "FP32", "shape": [LOGITS_SHAPE[0], -1, -1, -1]}
    scans = {
        "type": "Python",
        "options": {"className": "Sample", "batched": True, "inputs": [volume], "outputs": [sample]},
        "files": {"code": pin_file(code)},
        "allowCode": True,
    }
    windows = {"convention": "nnUNet", "overlap": 0.5, "channels": "First"}
    spec = {
        "transforms": [
            scans,
            {"type": "SlidingWindows", "options": windows},
            {"type": "Flips", "options": {"axes": [0, 1, 2], "channels": "First"}},
        ],
        "inputs": [{"name": "patch", "datatype": "FP32", "shape": PATCH_SHAPE}],
        "outputs": [{"name": "logits", "datatype": "FP32", "shape": LOGITS_SHAPE, "kind": "Regression"}],
        "members": [
            {"name": path.stem, "model": pin_file(path) | {"format": "ONNX"}, "batchSizes": [1]} for path in folds
        ],
        "combination": {"rule": "Mean"},
        "serving": serving,
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "scans"}}
    path = folder / "ensemble.yaml"
    path.write_text(yaml.safe_dump(head | {"spec": spec}))
    return path


def time_networks(folds: list[Path]) -> float:
    """Return the CPU seconds that the networks alone need for a patch."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    sessions = [onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"]) for path in folds]
    patch = np.ones((1, *PATCH_SHAPE), np.float32)
    rounds = []
    for _ in range(FLIPS):
        started = time.thread_time()
        for session in sessions:
            session.run(None, {"patch": patch})
        rounds.append(time.thread_time() - started)
    return FLIPS * median(rounds)


def predict_volume(url: str, volume: np.ndarray) -> None:
    """Send a volume, and check the blended logits."""
    tensor = {"name": "volume", "datatype": "FP32", "shape": volume.shape}
    inputs = [tensor | {"parameters": {"binary_data_size": volume.nbytes}}]
    header = json.dumps({"inputs": inputs}).encode()
    headers = {"Inference-Header-Content-Length": str(len(header))}
    response = ask(Target(f"{url}/v2/models/scans/infer", headers, header + volume.tobytes()), _PATIENCE)
    (output,) = json.loads(response)["outputs"]
    gains = np.mean([get_gains(fold) for fold in range(FOLDS)], axis=0)
    expected = gains * volume[..., ::8, ::8, ::8]
    if not np.allclose(np.reshape(output["data"], expected.shape), expected, atol=1e-4):
        raise RuntimeError("the logits are wrong")


def find_roles(url: str) -> dict[int, str]:
    """Return the role of each process that the metrics list: gateway, combiner, fold or another one."""
    roles = {}
    for family in text_string_to_metric_families(ask(Target(f"{url}/metrics", {}, b""), _PATIENCE).decode()):
        if family.name == "ensemble_process_resident_bytes":
            for sample in family.samples:
                roles[int(sample.labels["pid"])] = sample.labels["role"].partition("-")[0]
    return roles


def read_seconds(server: Server, roles: dict[int, str]) -> Counter[str]:
    """Return the CPU seconds so far by role, and those of all processes as `total`."""
    seconds: dict[str, float] = {"total": processor_seconds(server.pid)}
    for pid, role in roles.items():
        seconds[role] = seconds.get(role, 0.0) + sum(psutil.Process(pid).cpu_times()[:2])
    return Counter(seconds)


def measure_side(name: str, tree: Path, manifest: Path, effort: Effort) -> Cost:
    """Serve a manifest with the code of a tree, and return the cost of a patch after one request as a warm-up."""
    progress(f"starting {name}")
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    environment = {"PYTHONPATH": f"{tree}/runtime:{tree}/operator", "XDG_CACHE_HOME": str(manifest.parent / name)}
    arguments = ["-c", _ENSEMBLECTL, "up", str(manifest), "--port", str(port)]
    volume = np.random.default_rng(0).random(VOLUME_SHAPE, np.float32)
    with closing(Server(arguments, environment, is_ours=True)) as server:
        server.first_answer(Target(f"{url}/v2/health/ready", {}, b""), _PATIENCE)
        wait_until_tuned(url)
        predict_volume(url, volume)
        roles = find_roles(url)
        before = read_seconds(server, roles)
        for _ in range(effort.rounds):
            predict_volume(url, volume)
        spent = read_seconds(server, roles) - before
        cells = [psutil.Process(pid) for pid, role in roles.items() if role == "fold"]
        arena_bytes = max(region.size for region in cells[0].memory_maps(grouped=False) if "/dev/shm" in region.path)
        prediction_bytes = sum(cell.memory_info().rss - cell.memory_info().shared for cell in cells)
    seconds = (spent[role] / (effort.rounds * PATCHES) for role in ("gateway", "combiner", "fold", "total"))
    return Cost(*seconds, arena_bytes, prediction_bytes)


def format_row(name: str, cost: Cost, networks: float) -> list[str]:
    others = cost.total - cost.gateway - cost.combiner - cost.prediction
    seconds = (cost.gateway, cost.combiner, cost.prediction - networks, others, cost.total - networks)
    sizes = (cost.arena_bytes, cost.prediction_bytes)
    return [name, *(f"{value:.2f}" for value in seconds), *(f"{size / 2**30:.1f}" for size in sizes)]


def compare_patch_cost(effort: Effort) -> Report:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        folds = [write_fold(folder, fold) for fold in range(FOLDS)]
        serving = declare_serving(PATCH_SHAPE, LOGITS_SHAPE, FOLDS)
        ours = measure_side("ours", HERE, write_manifest(folder, folds, serving), effort)
        networks = time_networks(folds)
        manifest = write_manifest(folder, folds, serving | {"queueRows": BASE_QUEUE_ROWS})
        theirs = measure_side("theirs", export_commit(BASE, folder / "before"), manifest, effort)
    share = (ours.total - networks) / (theirs.total - networks)
    return Report(
        f"CPU seconds for one patch of 128 x 128 x 128 voxels with 14 classes, {FOLDS} folds and {FLIPS} flips, over "
        f"{effort.rounds * PATCHES} patches. The manifest is that of `init`, with a stand-in for the transform NnUNet, "
        "which works per scan. Each fold is one multiplication on a CPU. Their time in ONNX Runtime alone, "
        f"{networks:.2f} s per patch, is subtracted. The processes' memory is anonymous memory. No GPU was used.",
        [
            "Side",
            "Gateway",
            "Combiner",
            "Copies and sums in the prediction processes",
            "Transform workers and others",
            "Total",
            "Arena, GiB",
            "Prediction processes, GiB",
            "Share",
        ],
        [
            [*format_row(BASE, theirs, networks), "1"],
            [*format_row(OURS, ours, networks), f"{share:.2f} ({verdict(share, TARGET_SHARE, at_most=True)})"],
        ],
    )


if __name__ == "__main__":
    main(compare_patch_cost, rounds=1)
