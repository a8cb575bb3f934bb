"""Compares a served nnU-Net result folder with `nnUNetv2_predict`, on synthetic volumes.

By default it measures the time of a scan, with and without the patch cascade. `--gpus` measures how one scan spreads
over simulated GPUs, and `--memory` the memory for a scan of 512 x 512 x 300 voxels. `--prepare` only trains the
default network and calibrates its cascade, which are cached. Each side runs once, whatever `--rounds` says.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import yaml

from benchmarks.harness.common import Effort, Report, main, progress, verdict

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.nnunet.commands import import_folder, post_scan, run_ensemblectl, serve
from support.nnunet.folders import Trained, provide_nnunet, provide_trained
from support.nnunet.volumes import decode_volume, draw_scan, encode_volume

SCAN_SIZE = (256, 32, 32)
"""15 patches of the default network."""
SHORT_SIZE = (80, 32, 32)
"""4 patches, for scans that only calibrate or check the cascade."""
PATCH_SIZE = (32, 32, 32)
RADIUS = 8
DICE = 0.99
SPEEDUP_TARGET = 1.8
CASCADE_TARGET = 5

GPUS = 16
GPU_SCAN_SIZE = (96, 96, 80)
"""100 patches of the default network."""
GPU_SECONDS = 0.025
"""The simulated time of one fold for one patch."""
GPU_TARGET = 12

LARGE_SIZE = (300, 512, 512)


def write_scans(folder: Path, sizes: Sequence[Sequence[int]], first_seed: int) -> list[Path]:
    folder.mkdir()
    paths = []
    for index, size in enumerate(sizes):
        path = folder / f"case{index}_0000.nii.gz"
        path.write_bytes(encode_volume(draw_scan(size, RADIUS, first_seed + index)))
        paths.append(path)
    return paths


def time_request(url: str, scan: Path) -> tuple[float, np.ndarray]:
    """Return the seconds from sending a scan to receiving its mask, and the mask."""
    content = scan.read_bytes()
    started = time.monotonic()
    status, body = post_scan(url, content)
    seconds = time.monotonic() - started
    if status != 200:
        raise RuntimeError(f"{scan.name}: status {status}: {body.decode()}")
    progress(f"{scan.name}: {seconds:.1f} s")
    return seconds, decode_volume(body).voxels


def time_scans(manifest: Path, scans: Sequence[Path]) -> tuple[float, list[np.ndarray]]:
    """Serve a manifest, and return the seconds for the first scan, and the masks of all."""
    with serve(manifest) as server:
        results = [time_request(server.url, scan) for scan in scans]
    return results[0][0], [mask for _, mask in results]


@contextmanager
def start_nnunet(trained: Trained, images: Path, masks: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start `nnUNetv2_predict` on CPU, and wait for it at the end of the block."""
    command = [provide_nnunet() / "nnUNetv2_predict", "-i", images, "-o", masks, "-d", trained.folder.parent.name]
    command += ["-c", "3d_fullres", "-device", "cpu", "--disable_progress_bar", *options]
    environment = os.environ | {"nnUNet_results": str(trained.folder.parents[1])}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        yield process
    if process.returncode:
        raise RuntimeError(f"nnUNetv2_predict ended with exit code {process.returncode}")


def read_mask(path: Path) -> np.ndarray:
    return decode_volume(path.read_bytes()).voxels


def compute_dice(mask: np.ndarray, reference: np.ndarray) -> float:
    """Return the mean Dice of the two labels."""
    scores = []
    for label in (1, 2):
        found = mask == label
        expected = reference == label
        scores.append(2 * (found & expected).sum() / (found.sum() + expected.sum()))
    return float(np.mean(scores))


def prepare_default_network() -> tuple[Trained, Path, Path]:
    """Return the trained folder, its manifest, and the manifest with a cascade that `evaluate` has calibrated."""
    trained = provide_trained("default-network")
    folder = trained.images.with_name("served")
    if not (folder / "complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        cascade = shutil.copy(import_folder(trained.folder, folder), folder / "cascade.yaml")
        write_scans(folder / "calibration", [SHORT_SIZE] * 2, first_seed=100)
        done = run_ensemblectl("evaluate", cascade, "--data", folder / "calibration", "--agreement", DICE, "--write")
        progress(done.stdout)
        (folder / "complete").touch()
    return trained, folder / "ensemble.yaml", folder / "cascade.yaml"


def benchmark_time(_: Effort) -> Report:
    trained, manifest, cascade = prepare_default_network()
    with tempfile.TemporaryDirectory() as scratch:
        images = Path(scratch, "images")
        masks = Path(scratch, "masks")
        _warm_up, scan = write_scans(images, [PATCH_SIZE, SCAN_SIZE], first_seed=0)
        # Without worker processes the cases run in order, and no start-up competes with them.
        with start_nnunet(trained, images, masks, "-npp", "0", "-nps", "0"):
            pass
        theirs = (masks / "case1.nii.gz").stat().st_mtime - (masks / "case0.nii.gz").stat().st_mtime
        progress(f"nnUNetv2_predict: {theirs:.1f} s")
        expected = read_mask(masks / "case1.nii.gz")
        scans = [scan, *write_scans(Path(scratch, "others"), [SHORT_SIZE], first_seed=10)]
        ours, full = time_scans(manifest, scans)
        with_cascade, approximate = time_scans(cascade, scans)

    def format_row(name: str, seconds: float, served: Sequence[np.ndarray], target: float) -> list[str]:
        speedup = f"{theirs / seconds:.2f} ({verdict(theirs / seconds, target)})"
        lowest_dice = min(map(compute_dice, served, full))
        return [name, f"{seconds:.1f}", speedup, f"{np.mean(served[0] == expected):.4%}", f"{lowest_dice:.4f}"]

    return Report(
        "One unseen synthetic scan of 32 x 32 x 256 voxels with one ball, which is "
        f"{np.mean(expected > 0):.1%} of the mask. nnU-Net's default planner chose the network (32 to 256 features, "
        "patches of 32 x 32 x 32): 15 patches, 8 mirrorings, 5 folds, in FP32. The folds were trained for a few steps, "
        f"four of them from the first one's weights. The cascade was calibrated for a Dice of {DICE} on two other "
        "scans. Its Dice is the lower of the timed scan and another unseen one of 32 x 32 x 80 voxels. Times are "
        "from the file to the mask, without start-up, from one run each.",
        ["Side", "Seconds", "Speedup", "Voxels equal to nnU-Net's", "Dice against the full result"],
        [
            ["nnUNetv2_predict", f"{theirs:.1f}", "1", "", ""],
            format_row("ensemblectl up", ours, full, SPEEDUP_TARGET),
            format_row("with the cascade", with_cascade, approximate, CASCADE_TARGET),
        ],
    )


def write_simulation(manifest: Path, gpus: int) -> Path:
    """Write the manifest with simulated GPUs, and the folds' profiles on them."""
    ensemble = yaml.safe_load(manifest.read_text())
    ensemble["spec"]["devices"] = {"simulated": [{"type": "simulated-gpu", "count": gpus, "memoryMib": 16384}]}
    documents: list[Any] = [ensemble]
    for member in ensemble["spec"]["members"]:
        spec = {
            "model": {"sha256": member["model"]["sha256"]},
            "deviceType": "simulated-gpu",
            "points": [{"batchSize": 1, "seconds": GPU_SECONDS, "memoryMib": 2500}],
        }
        head = {"apiVersion": ensemble["apiVersion"], "kind": "ModelProfile", "metadata": {"name": member["name"]}}
        documents.append(head | {"spec": spec})
    path = manifest.with_name(f"gpus-{gpus}.yaml")
    path.write_text(yaml.safe_dump_all(documents))
    return path


def benchmark_gpus(_: Effort) -> Report:
    _trained, manifest, _cascade = prepare_default_network()
    seconds = {}
    with tempfile.TemporaryDirectory() as scratch:
        warm_up, scan = write_scans(Path(scratch, "images"), [PATCH_SIZE, GPU_SCAN_SIZE], first_seed=0)
        for gpus in (GPUS, 1):
            with serve(write_simulation(manifest, gpus)) as server:
                time_request(server.url, warm_up)
                seconds[gpus], _mask = time_request(server.url, scan)
    speedup = seconds[1] / seconds[GPUS]
    return Report(
        "One request with a synthetic scan of 80 x 96 x 96 voxels: 100 patches of 32 x 32 x 32, 8 mirrorings and 5 "
        f"folds. A simulated GPU sleeps {GPU_SECONDS * 1000:g} ms for each patch and fold. Reading, tiling, blending "
        "and writing are real, and take longer with larger patches. No GPU was used.",
        ["Simulated GPUs", "Seconds", "Speedup"],
        [
            ["1", f"{seconds[1]:.1f}", "1"],
            [str(GPUS), f"{seconds[GPUS]:.1f}", f"{speedup:.1f} ({verdict(speedup, GPU_TARGET)})"],
        ],
    )


@contextmanager
def sample_memory(pid: int) -> Iterator[list[float]]:
    """Record the PSS of a process and its descendants in MiB, several times a second."""
    samples: list[float] = []
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(0.25):
            with suppress(psutil.Error):  # a process has ended
                root = psutil.Process(pid)
                processes = (root, *root.children(recursive=True))
                samples.append(sum(process.memory_full_info().pss for process in processes) / 2**20)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def measure_nnunet_memory(trained: Trained, scan: Path, *options: str) -> float:
    """Return the peak PSS in MiB, with one fold, no mirroring and no overlap."""
    options += ("-f", "0", "--disable_tta", "-step_size", "1")
    with (
        tempfile.TemporaryDirectory() as masks,
        start_nnunet(trained, scan.parent, Path(masks), *options) as process,
        sample_memory(process.pid) as samples,
    ):
        process.wait()
    progress(f"nnUNetv2_predict {' '.join(options)}: at most {max(samples):,.0f} MiB")
    return max(samples)


def measure_served_memory(trained: Trained, scan: Path) -> float:
    """Like `measure_nnunet_memory`, for `ensemblectl up`."""
    with tempfile.TemporaryDirectory() as scratch:
        manifest = import_folder(trained.folder, Path(scratch))
        ensemble = yaml.safe_load(manifest.read_text())
        spec = ensemble["spec"]
        # Autotuning selects OpenVINO for real networks, but does not try it for such a small file.
        spec["members"] = [spec["members"][0] | {"engines": {"pin": ["onnx.cpu.openvino"]}}]
        spec["transforms"] = spec["transforms"][:2]
        spec["transforms"][1]["options"]["overlap"] = 0
        manifest.write_text(yaml.safe_dump(ensemble))
        with serve(manifest) as server, sample_memory(server.pid) as samples:
            time_request(server.url, scan)
    progress(f"ensemblectl up: {samples[0]:,.0f} MiB at first, and at most {max(samples):,.0f}")
    return max(samples)


def benchmark_memory(_: Effort) -> Report:
    trained = provide_trained("plain")
    with tempfile.TemporaryDirectory() as scratch:
        (scan,) = write_scans(Path(scratch, "images"), [LARGE_SIZE], first_seed=0)
        ours = measure_served_memory(trained, scan)
        theirs = measure_nnunet_memory(trained, scan)
        sequential = measure_nnunet_memory(trained, scan, "-npp", "0", "-nps", "0")
    ratio = ours / theirs
    return Report(
        "The peak PSS of all processes for one synthetic scan of 512 x 512 x 300 voxels with three labels, sampled "
        "four times a second. The scan has the model's spacing. To save time, all sides use one fold of a small "
        "network, no mirroring and no overlap.",
        ["Side", "MiB", "Ratio"],
        [
            ["nnUNetv2_predict", f"{theirs:,.0f}", "1"],
            ["nnUNetv2_predict -npp 0 -nps 0", f"{sequential:,.0f}", f"{sequential / theirs:.2f}"],
            ["ensemblectl up", f"{ours:,.0f}", f"{ratio:.2f} ({verdict(ratio, 1, at_most=True)})"],
        ],
    )


if __name__ == "__main__":
    if "--prepare" in sys.argv:
        prepare_default_network()
    elif "--gpus" in sys.argv:
        sys.argv.remove("--gpus")
        main(benchmark_gpus, variant="gpus")
    elif "--memory" in sys.argv:
        sys.argv.remove("--memory")
        main(benchmark_memory, variant="memory")
    else:
        main(benchmark_time)
