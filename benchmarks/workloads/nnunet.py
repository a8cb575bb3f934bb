"""Compares a served nnU-Net result folder with `nnUNetv2_predict`, in time and peak memory.

The network is nnU-Net's default for patches of 128 x 128 x 128, with 14 classes and random weights. One pass takes
about 18 CPU seconds, so the scan has three patches, for FOLDS folds (default 2) without mirroring. `--prepare` only
exports and profiles the folds, which are cached. Each side runs once, whatever `--rounds` says.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.harness.servers import hide_thread_variables, wait_until_tuned

sys.path.append(str(Path(__file__).parents[2] / "tests"))
from support.environments import CACHE
from support.nnunet.commands import import_folder, post_scan, run_ensemblectl, serve
from support.nnunet.folders import NNUNET, provide_nnunet
from support.nnunet.memory import sample_memory
from support.nnunet.untrained import DEFAULT_FEATURES, Untrained, create_result_folder
from support.nnunet.volumes import decode_volume, draw_scan, encode_volume

SIDE = 128
FOLDS = int(os.environ.get("FOLDS", "2"))
MODEL = Untrained((SIDE,) * 3, median_size=(300, 512, 512), classes=14, features=DEFAULT_FEATURES, folds=FOLDS)
SCAN_SIZE = (2 * SIDE, SIDE, SIDE)
"""Three patches, which overlap by half."""
SAMPLE_SECONDS = 1.0
"""Reading the PSS takes CPU time from the side that is measured."""
SPEEDUP_TARGET = 1.8


@dataclass(frozen=True)
class Measurement:
    seconds: float
    peak_bytes: int
    mask: np.ndarray


def prepare_folder() -> Path:
    """Return a folder with nnU-Net's results in `results`, and the manifest and profiles for them."""
    digest = hashlib.sha256(f"{NNUNET} {MODEL}".encode()).hexdigest()[:10]
    folder = CACHE.parent / "nnunet" / f"benchmark-{digest}"
    if not (folder / "complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        progress("exporting the folds")
        import_folder(create_result_folder(MODEL, folder / "results"), folder)
        (folder / "complete").touch()
    progress("profiling the folds, unless their profiles are cached")
    run_ensemblectl("profile", folder / "ensemble.yaml")
    return folder


def write_scans(folder: Path) -> list[Path]:
    """Write a scan of one patch for the warm-up, and the scan that is timed."""
    folder.mkdir()
    paths = []
    for index, size in enumerate((MODEL.patch, SCAN_SIZE)):
        path = folder / f"case{index}_0000.nii.gz"
        path.write_bytes(encode_volume(draw_scan(size, min(size) / 4, seed=index)))
        paths.append(path)
    return paths


def measure_nnunet(results: Path, images: Path, masks: Path) -> Measurement:
    """Run `nnUNetv2_predict` on CPU. Without worker processes, the cases run in order, and no start-up competes."""
    (dataset,) = results.iterdir()
    command = [provide_nnunet() / "nnUNetv2_predict", "-i", images, "-o", masks, "-d", dataset.name]
    command += ["-c", MODEL.configuration, "-f", *map(str, range(MODEL.folds)), "-device", "cpu"]
    command += ["-npp", "0", "-nps", "0", "--disable_progress_bar"]
    environment = os.environ | {"nnUNet_results": str(results)}
    with (
        subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process,
        sample_memory(process.pid, SAMPLE_SECONDS) as samples,
    ):
        process.wait()
    if process.returncode:
        raise RuntimeError(f"nnUNetv2_predict ended with exit code {process.returncode}")
    mask = masks / "case1.nii.gz"
    seconds = mask.stat().st_mtime - (masks / "case0.nii.gz").stat().st_mtime
    progress(f"nnUNetv2_predict: {seconds:.1f} s")
    return Measurement(seconds, max(samples), decode_volume(mask.read_bytes()).voxels)


def request_mask(url: str, scan: Path) -> bytes:
    status, body = post_scan(url, scan.read_bytes())
    if status != 200:
        raise RuntimeError(f"{scan.name}: status {status}: {body.decode()}")
    return body


def measure_server(manifest: Path, warm_up: Path, scan: Path) -> tuple[Measurement, list[str]]:
    """Run `ensemblectl up`, and return its measurement with the engines that it has selected."""
    with ExitStack() as stack:
        with hide_thread_variables():
            server = stack.enter_context(serve(manifest))
        wait_until_tuned(server.url)
        samples = stack.enter_context(sample_memory(server.pid, SAMPLE_SECONDS))
        request_mask(server.url, warm_up)
        started = time.monotonic()
        mask = request_mask(server.url, scan)
        seconds = time.monotonic() - started
        with urllib.request.urlopen(f"{server.url}/metrics") as response:
            engines = re.findall(r'^ensemble_cell_engine\{.*engine="([^"]+)"', response.read().decode(), re.MULTILINE)
    progress(f"ensemblectl up: {seconds:.1f} s")
    return Measurement(seconds, max(samples), decode_volume(mask).voxels), sorted(set(engines))


def benchmark(_: Effort) -> Report:
    folder = prepare_folder()
    with tempfile.TemporaryDirectory() as scratch:
        warm_up, scan = write_scans(Path(scratch, "images"))
        theirs = measure_nnunet(folder / "results", scan.parent, Path(scratch, "masks"))
        ours, engines = measure_server(folder / "ensemble.yaml", warm_up, scan)

    speedup = theirs.seconds / ours.seconds
    return Report(
        f"nnU-Net's default network ({MODEL.features[0]} to {MODEL.features[-1]} features) with random weights, for "
        f"patches of {' x '.join(map(str, MODEL.patch))} and {MODEL.classes} classes. One synthetic scan of three "
        f"patches, with {MODEL.folds} folds and no mirroring, in FP32 on CPU. Times are from the file to the mask, "
        "after a scan of one patch, from one run each. Memory is the peak PSS of all processes, sampled once a second, "
        f"and for the server after autotuning. Its engines: {', '.join(engines) or 'the reference'}.",
        ["Side", "Seconds", "Speedup", "Peak MiB", "Voxels equal to nnU-Net's"],
        [
            ["nnUNetv2_predict -npp 0 -nps 0", f"{theirs.seconds:.1f}", "1", f"{theirs.peak_bytes >> 20:,}", ""],
            [
                "ensemblectl up",
                f"{ours.seconds:.1f}",
                f"{speedup:.2f} ({verdict(speedup, SPEEDUP_TARGET)})",
                f"{ours.peak_bytes >> 20:,}",
                f"{np.mean(ours.mask == theirs.mask):.4%}",
            ],
        ],
    )


if __name__ == "__main__":
    if "--prepare" in sys.argv:
        prepare_folder()
    else:
        main(benchmark)
