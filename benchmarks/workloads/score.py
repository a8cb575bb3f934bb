"""`ensemblectl score` on JPEGs and on Parquet, beside its plan, a PyTorch DataLoader loop and the bare models.

Environment variables:
  MODELS  a folder that keeps the exported models between runs (default: build/bench-real)
  IMAGES  a folder of JPEGs; those above 1,024 pixels are skipped (default: crops of scikit-learn's sample photos)
  ROWS    the rows of the Parquet file (default: 1,000,000); memory is also measured at ten times as many
  ONLY    "images", "table" or "memory"
"""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import cycle, islice, pairwise
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil
import pyarrow
import pyarrow.parquet
from numpy.typing import NDArray

from benchmarks.harness.common import Effort, Report, alternate, cores, main, ratio, verdict
from benchmarks.workloads.real_workloads import CLI, IMAGE_MODELS, run_cli

RESNETS = IMAGE_MODELS[:2]
LOADER_BATCH = 8
MAX_PIXELS = 1024
"""The default `maxLength`. A larger photo would need `--resize`, which the baseline does not apply."""
MEMBERS, FEATURES = 5, 32
WIDTHS = {"small": (256, 256), "tiny": (64,)}
"""Hidden layers of the tabular members. The tiny ones cost less than reading their rows."""
DIRECT_BATCHES = (256, 1024, 4096)
OURS = "ensemblectl score"


class Scorer:
    """Runs `ensemblectl score` on a folder's manifest, and keeps the wall times that include start-up."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self.folder, self.arguments = folder, ("score", "ensemble.yaml", "--out", "out", "-o", "json", *arguments)
        self.whole: list[float] = []
        self.planned = 0.0

    def __call__(self) -> float:
        shutil.rmtree(self.folder / "out", ignore_errors=True)
        started = time.perf_counter()
        summary = json.loads(run_cli(*self.arguments, folder=self.folder))
        self.whole.append(summary["rows"] / (time.perf_counter() - started))
        self.planned = summary["plannedRowsPerSecond"]
        return summary["rowsPerSecond"]

    def read_outputs(self) -> NDArray[np.float32]:
        table = pyarrow.parquet.read_table(self.folder / "out")
        column = next(column for column in table.columns if pyarrow.types.is_list(column.type))
        return column.combine_chunks().flatten().to_numpy().reshape(len(table), -1)


def write_photos(folder: Path, count: int) -> list[Path]:
    """Write `count` JPEGs."""
    from PIL import Image
    from sklearn.datasets import load_sample_images

    folder.mkdir()
    files = [folder / f"{i:06}.jpg" for i in range(count)]
    if given := os.environ.get("IMAGES"):
        sources = (path for path in sorted(Path(given).iterdir()) if max(Image.open(path).size) <= MAX_PIXELS)
        for file, source in zip(files, cycle(sources), strict=False):
            shutil.copy(source, file)
    else:
        for i, (file, photo) in enumerate(zip(files, cycle(load_sample_images().images), strict=False)):
            Image.fromarray(photo[i % 50 :, i % 137 :][:375, :500]).save(file, quality=95)
    return files


class Photos:
    """A PyTorch dataset that decodes each file once, and applies each member's published transform."""

    def __init__(self, files: Sequence[Path], transforms: Sequence[Callable[[Any], Any]]) -> None:
        self.files, self.transforms = files, transforms

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> list[Any]:
        from PIL import Image

        image = Image.open(self.files[index]).convert("RGB")
        return [transform(image) for transform in self.transforms]


class LoaderLoop:
    """The loop of a PyTorch tutorial, with the original checkpoints and one thread per core."""

    def __init__(self, files: Sequence[Path], *, channels_last: bool) -> None:
        import timm
        import torch
        from transformers import AutoImageProcessor, AutoModelForImageClassification

        self.layout = torch.channels_last if channels_last else torch.contiguous_format
        self.small = timm.create_model(RESNETS[0].split("/")[1], pretrained=True).eval().to(memory_format=self.layout)
        self.large = AutoModelForImageClassification.from_pretrained(RESNETS[1]).eval().to(memory_format=self.layout)
        config = timm.data.resolve_model_data_config(self.small)
        processor = AutoImageProcessor.from_pretrained(RESNETS[1])  # it rounds the crop's offset differently from timm
        self.transforms = [
            timm.data.create_transform(**config),
            lambda image: processor(image, return_tensors="pt").pixel_values[0],
        ]
        torch.set_num_threads(len(cores()))
        self.files = files
        self.predict(files[:LOADER_BATCH])

    def predict(self, files: Sequence[Path]) -> None:
        import torch

        parts = []
        with torch.inference_mode():
            for batch in torch.utils.data.DataLoader(Photos(files, self.transforms), batch_size=LOADER_BATCH):
                first, second = (x.to(memory_format=self.layout) for x in batch)
                parts.append((self.small(first).softmax(1) + self.large(second).logits.softmax(1)) / 2)
        self.outputs = torch.cat(parts).numpy()

    def __call__(self) -> float:
        started = time.perf_counter()
        self.predict(self.files)
        return len(self.files) / (time.perf_counter() - started)


def measure_images(folder: Path, effort: Effort) -> list[list[str]]:
    """Compare `score` on a folder of JPEGs with its plan and with the DataLoader loops."""
    models = Path(os.environ.get("MODELS", Path(__file__).parents[2] / "build" / "bench-real")).resolve()
    names = [name.split("/")[1] for name in RESNETS]
    exported = models / ("images" if (models / "images").exists() else "resnets")  # real.py exports these, too
    if not exported.exists():
        models.mkdir(parents=True, exist_ok=True)
        run_cli("export", *RESNETS, "--to", exported.name, folder=models)
    for name in names:
        (folder / name).symlink_to(exported / name)
    manifest = run_cli("init", *names, "--name", "resnets", "--image", "any", "--rule", "SoftVote", folder=folder)
    (folder / "ensemble.yaml").write_text(manifest)
    write_photos(folder / "sample", 16)
    planned = json.loads(run_cli("plan", "ensemble.yaml", "--data", "sample", "-o", "json", folder=folder))["rate"]
    files = write_photos(folder / "photos", LOADER_BATCH * max(1, round(planned * effort.seconds / LOADER_BATCH)))
    ours = Scorer(folder, "--data", "photos")
    loops = {
        "DataLoader loop": LoaderLoop(files, channels_last=False),
        "DataLoader loop, channels-last": LoaderLoop(files, channels_last=True),
    }
    rates = alternate({OURS: ours, **loops}, effort.rounds)
    if (difference := np.abs(ours.read_outputs() - loops["DataLoader loop"].outputs).max()) > 0.05:
        raise RuntimeError(f"the probabilities differ from PyTorch's by {difference:.3f}")
    name, share = f"{len(files)} JPEGs", median(rates[OURS]) / ours.planned
    rows = [
        [name, OURS, f"{median(rates[OURS]):.1f}", ""],
        [name, f"{OURS}, with start-up", f"{median(ours.whole):.1f}", ""],
        [name, "the plan", f"{ours.planned:.1f}", f"{share:.2f} ({verdict(share, 0.9)})"],
    ]
    for side in loops:
        gain = ratio(rates[OURS], rates[side])
        target = f" ({verdict(gain, 1.5)})" if side == "DataLoader loop" else ""
        rows.append([name, side, f"{median(rates[side]):.1f}", f"{gain:.2f}{target}"])
    return rows


def write_mlp(path: Path, hidden: Sequence[int], seed: int) -> None:
    """Write an ONNX MLP with two class probabilities."""
    import onnx
    from onnx import TensorProto, helper, numpy_helper

    random, nodes, weights = np.random.default_rng(seed), [], []
    for i, shape in enumerate(pairwise((FEATURES, *hidden, 2))):
        weights += [random.normal(0, shape[0] ** -0.5, shape), random.normal(0, 0.1, shape[1])]
        nodes.append(helper.make_node("Gemm", [f"a{i}" if i else "x", f"w{2 * i}", f"w{2 * i + 1}"], [f"z{i}"]))
        last = i == len(hidden)
        nodes.append(helper.make_node("Softmax" if last else "Relu", [f"z{i}"], ["y" if last else f"a{i + 1}"]))
    x, y = (helper.make_tensor_value_info(n, TensorProto.FLOAT, ["rows", k]) for n, k in (("x", FEATURES), ("y", 2)))
    tensors = [numpy_helper.from_array(w.astype(np.float32), f"w{i}") for i, w in enumerate(weights)]
    graph = helper.make_graph(nodes, "mlp", [x], [y], tensors)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def make_rows(count: int) -> NDArray[np.float32]:
    return np.random.default_rng(0).standard_normal((count, FEATURES), np.float32)


def write_table(file: Path, count: int, repeats: int = 1) -> None:
    """Write an id and the features with pyarrow's defaults, as pandas does."""
    table = pyarrow.table({"id": np.arange(count)} | {f"x_{i}": x for i, x in enumerate(make_rows(count).T.copy())})
    with pyarrow.parquet.ParquetWriter(file, table.schema) as writer:
        for _ in range(repeats):
            writer.write_table(table)


def prepare_mlps(folder: Path, hidden: Sequence[int]) -> list[Path]:
    """Write the members and their manifest, and profile them."""
    folder.mkdir()
    paths = [folder / f"mlp-{i}.onnx" for i in range(MEMBERS)]
    for seed, path in enumerate(paths):
        write_mlp(path, hidden, seed)
    (folder / "ensemble.yaml").write_text(run_cli("init", *(path.name for path in paths), folder=folder))
    np.save(folder / "few.npy", make_rows(8))
    Scorer(folder, "--data", "few.npy")()
    return paths


def predict_directly(paths: Sequence[Path], count: int, barrier: Any, index: int) -> tuple[float, NDArray[np.float32]]:
    """Time one core's share of the rows, in memory and at the best batch size; return the seconds and the outputs."""
    from benchmarks.workloads.real_engines import ONNX_RUNTIME, compile_model

    own = np.array_split(make_rows(count), len(cores()))[index]
    os.sched_setaffinity(0, [cores()[index]])
    members = [compile_model(path, ONNX_RUNTIME)[0] for path in paths]

    def run(rows: NDArray[np.float32], size: int) -> tuple[float, NDArray[np.float32]]:
        started = time.perf_counter()
        batches = ({"x": rows[start : start + size]} for start in range(0, len(rows), size))
        outputs = np.concatenate([sum(member(feed) for member in members) / len(members) for feed in batches])
        return time.perf_counter() - started, outputs

    best = min(islice(cycle(DIRECT_BATCHES), 2 * len(DIRECT_BATCHES)), key=lambda size: run(own[:16_384], size)[0])
    barrier.wait()
    return run(own, best)


def measure_table(folder: Path, name: str, count: int, effort: Effort) -> list[list[str]]:
    """Compare `score` on a Parquet file with ONNX Runtime on arrays in memory."""
    paths = prepare_mlps(folder / name, WIDTHS[name])
    ours, context = (
        Scorer(folder / name, "--data", "../rows.parquet", "--id", "id"),
        multiprocessing.get_context("spawn"),
    )

    def direct() -> float:
        with context.Manager() as manager, ProcessPoolExecutor(len(cores()), context) as pool:
            job = partial(predict_directly, paths, count, manager.Barrier(len(cores())))
            seconds, outputs = zip(*pool.map(job, range(len(cores()))), strict=True)
        np.testing.assert_allclose(ours.read_outputs(), np.concatenate(outputs), atol=1e-4)
        return sum(len(rows) / time for rows, time in zip(outputs, seconds, strict=True))

    rates = alternate({OURS: ours, "direct": direct}, effort.rounds if name == "small" else 1)
    share, title = ratio(rates[OURS], rates["direct"]), f"{count:,} rows, {name} MLPs"
    target = f" ({verdict(share, 0.8)})" if name == "small" else ""
    return [
        [title, OURS, f"{median(rates[OURS]):,.0f}", ""],
        [title, f"{OURS}, with start-up", f"{median(ours.whole):,.0f}", ""],
        [title, "ONNX Runtime on arrays in memory", f"{median(rates['direct']):,.0f}", f"{share:.2f}{target}"],
    ]


def measure_peak_memory(folder: Path, data: str) -> float:
    """Return the peak of the summed proportional set sizes of `score` and its runtime, in MiB."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    command = [sys.executable, *CLI, "score", "ensemble.yaml", "--data", data, "--id", "id", "--out", "out"]
    process, peak = psutil.Popen(command, cwd=folder, stdout=subprocess.DEVNULL), 0
    while process.poll() is None:
        with suppress(psutil.Error):
            peak = max(peak, sum(each.memory_full_info().pss for each in (process, *process.children(recursive=True))))
        time.sleep(0.2)
    if process.returncode:
        raise RuntimeError(f"ensemblectl score exited with code {process.returncode}")
    return peak / 2**20


def benchmark(effort: Effort) -> Report:
    """Run the workloads."""
    from benchmarks.harness.planned import fresh_profiles

    os.environ.setdefault("HF_HOME", str(Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "huggingface")))
    rows, count, only = [], int(os.environ.get("ROWS", 10**6)), os.environ.get("ONLY")
    with fresh_profiles() as folder:
        if only in (None, "images"):
            rows += measure_images(folder, effort)
        write_table(folder / "rows.parquet", count)
        if only in (None, "table"):
            rows += [row for name in WIDTHS for row in measure_table(folder, name, count, effort)]
        if only in (None, "memory"):
            if not (folder / "tiny").exists():
                prepare_mlps(folder / "tiny", WIDTHS["tiny"])
            write_table(folder / "more.parquet", count, 10)
            for size, file in ((count, "../rows.parquet"), (10 * count, "../more.parquet")):
                peak = measure_peak_memory(folder / "tiny", file)
                rows.append([f"{size:,} rows, tiny MLPs", f"{OURS}: peak memory {peak:.0f} MiB", "", ""])
    method = (
        "JPEGs: ResNet-18 and ResNet-50 in FP32, each with its published resizing, planned from profiles on 16 of the "
        f"photos. The DataLoader loop runs the original checkpoints in one process, with batches of {LOADER_BATCH} and "
        f"a thread per core. Parquet: {MEMBERS} MLPs on {FEATURES} columns, with hidden layers {WIDTHS['small']} or "
        f"{WIDTHS['tiny']}; ONNX Runtime runs in one pinned process per core at its best batch size. Outputs are "
        "checked against the baselines. No rate includes loading the models unless it says so; ours include reading, "
        f"decoding and committing the output. Medians of {effort.rounds} alternating rounds, and one round for the "
        "tiny MLPs. Memory is the summed PSS of all processes."
    )
    return Report(method, ("dataset", "side", "rows/s", "ratio of ours to it"), rows)


if __name__ == "__main__":
    main(benchmark, seconds=8, rounds=3)
