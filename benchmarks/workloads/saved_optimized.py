"""Three saved image classifiers after `optimize`, compared with the same networks and functions behind mosec.

`--prepare` only saves, optimizes and profiles the ensemble, and classifies the unseen photos in plain Python.

Environment variables:
  IMAGES  a folder with at least 800 JPEGs of ImageNet's classes
  MODELS  a folder that keeps the preparation (default: build/bench-saved-optimized); delete it to optimize again
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import median

import numpy as np

import ensemblectl
from benchmarks.harness.common import Effort, Report, alternate, cores, main, progress, ratio
from benchmarks.harness.load import Target
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.servers import Server, ask, free_port
from benchmarks.workloads import saved_optimized_functions as functions
from benchmarks.workloads.real import OURS, send_for
from benchmarks.workloads.real_workloads import run_cli
from benchmarks.workloads.saved import Saved, serve_saved
from benchmarks.workloads.saved_functions import flip_photo
from ensemblectl.checking.optimize.report import OptimizationReport

SEARCH = ("--search", "all", "--agreement", "0.98")
SEEN_PHOTOS = 500
"""`optimize` tests on 400 of them, of which 3 may disagree. With 149, none could."""
UNSEEN_PHOTOS = 300
SAMPLE_PHOTOS = 4
CONNECTIONS = 8
PEER_BATCHES = (2, 4)
HEADER = ("server", "photos/s", "p50, ms", "p99, ms", "responses", "our photos/s, as a ratio", "our p99, as a ratio")


@dataclass(frozen=True)
class Preparation:
    """The optimized ensemble, and the photos that played no part in it."""

    saved: Saved
    optimization: OptimizationReport
    photos: Sequence[bytes]
    classes: Sequence[int]
    """The result of plain Python for each photo."""


def split_photos() -> tuple[list[Path], list[Path]]:
    """Return random photos for `save` and `optimize`, and others for the load."""
    folder = os.environ.get("IMAGES")
    files = sorted(Path(folder).iterdir()) if folder else []
    photos = [file for file in files if file.suffix.lower() in (".jpg", ".jpeg")]
    needed = SEEN_PHOTOS + UNSEEN_PHOTOS
    if len(photos) < needed:
        raise SystemExit(f"IMAGES: got {len(photos)} JPEGs, expected a folder with at least {needed}")
    shuffled = [photos[index] for index in np.random.default_rng(0).permutation(len(photos))]
    return shuffled[:SEEN_PHOTOS], shuffled[SEEN_PHOTOS:needed]


def save_and_optimize(folder: Path, photos: Sequence[Path]) -> str:
    """Write the ensemble `photos` into a folder, and return the report of `optimize` as JSON."""
    members = {name: (network, flip_photo) for name, network in functions.load_networks().items()}
    sample = [{"photo": photo} for photo in photos[:SAMPLE_PHOTOS]]
    saved = ensemblectl.save(
        folder / "photos", members, rule="SoftVote", postprocess=functions.choose_class, data=sample, verify=False
    )
    (folder / "seen").mkdir(exist_ok=True)
    for photo in photos:
        shutil.copy(photo, folder / "seen")
    options = ("--data", "seen", *SEARCH, "--write", "--output", "json")
    return run_cli("optimize", str(saved.manifest), *options, folder=folder)


def classify_plainly(photos: Sequence[Path]) -> dict[str, int]:
    """Return the class that the live networks and the functions give each photo, by its name."""
    progress(f"classifying {len(photos)} photos in plain Python")
    networks = functions.load_networks().values()
    return {photo.name: functions.classify_photos(networks, [flip_photo({"photo": photo})])[0] for photo in photos}


def prepare_ensemble() -> Preparation:
    """Run the steps whose results no earlier run has kept."""
    seen, unseen = split_photos()
    folder = Path(os.environ.get("MODELS", "build/bench-saved-optimized")).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    os.environ.setdefault("HF_HOME", str(Path.home() / ".cache/huggingface"))  # it would follow the next variable
    os.environ["XDG_CACHE_HOME"] = str(folder / "cache")

    report_file = folder / "optimization.json"
    if not report_file.exists():
        report_file.write_text(save_and_optimize(folder, seen))
    if {copy.name for copy in (folder / "seen").iterdir()} != {photo.name for photo in seen}:
        raise SystemExit(f"MODELS: {folder} was prepared with other photos; delete it")
    classes_file = folder / "classes.json"
    if not classes_file.exists():
        classes_file.write_text(json.dumps(classify_plainly(unseen)))
    classes = json.loads(classes_file.read_text())
    manifest = folder / "photos/ensemble.yaml"
    run_cli("plan", str(manifest), folder=folder)  # stores the profiles

    request = Target("", {"Content-Type": "image/jpeg"}, seen[0].read_bytes())
    return Preparation(
        saved=Saved(manifest, "/v1/models/photos:predict", request, {}),
        optimization=json.loads(report_file.read_text()),
        photos=[photo.read_bytes() for photo in unseen],
        classes=[classes[photo.name] for photo in unseen],
    )


@contextmanager
def serve_with_mosec(request: Target, batch: int, installation: Mapping[str, str]) -> Iterator[Target]:
    """Serve all networks in one process on each core."""
    settings = {"PROCESSES": str(len(cores())), "BATCH": str(batch), "OMP_NUM_THREADS": "1", **installation}
    port = free_port()
    arguments = ["-m", "benchmarks.workloads.saved_optimized_mosec", "--address", "127.0.0.1", "--port", str(port)]
    with closing(Server([*arguments, "--log-level", "error", "--timeout", "120000"], settings)) as server:
        target = replace(request, url=f"http://127.0.0.1:{port}/predict")
        server.first_answer(target, 300)
        yield target


def count_agreeing(target: Target, preparation: Preparation, count: int) -> int:
    """Send the first unseen photos, and return how many get the class of plain Python."""

    def is_agreeing(index: int) -> bool:
        response = ask(replace(target, body=preparation.photos[index]), 120)
        return json.loads(response)["predictions"] == [preparation.classes[index]]

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        return sum(pool.map(is_agreeing, range(count)))


def measure_servers(targets: Mapping[str, Target], photos: Sequence[bytes], effort: Effort) -> list[list[str]]:
    """Return the rows of the table. Each round continues with the next photos, since a cascade's time varies."""
    requests = {}
    for server, target in targets.items():
        requests[server] = cycle([replace(target, body=photo) for photo in photos])
    latencies: dict[str, list[float]] = {server: [] for server in targets}

    def measure_round(server: str) -> float:
        rate, milliseconds = send_for(requests[server], CONNECTIONS, effort.seconds)
        latencies[server] += milliseconds
        return rate

    rates = alternate({server: partial(measure_round, server) for server in targets}, effort.rounds)
    our_p99 = np.percentile(latencies[OURS], 99)
    rows = []
    for server in targets:
        p50, p99 = np.percentile(latencies[server], (50, 99))
        figures = [f"{median(rates[server]):.2f}", f"{p50:,.0f}", f"{p99:,.0f}", str(len(latencies[server]))]
        ratios = ["", ""] if server == OURS else [f"{ratio(rates[OURS], rates[server]):.2f}", f"{our_p99 / p99:.2f}"]
        rows.append([server, *figures, *ratios])
    return rows


def describe_choice(report: OptimizationReport) -> str:
    """Return the chosen members and precisions, with the share of the rows that reaches each."""
    variants = {member["name"]: member["variant"] or "dropped" for member in report["members"]}
    if "cascade" in report:
        for stage, share in zip(report["cascade"]["stages"], report["cascade"]["reached"], strict=True):
            for name in stage:
                variants[name] += f", {share:.0%} of the rows"
    return ", ".join(f"{name} ({variant})" for name, variant in variants.items())


def measure_optimized(effort: Effort) -> Report:
    """Measure the agreement, and then the servers."""
    preparation = prepare_ensemble()
    with install_mosec() as installation, ExitStack() as servers:
        targets = {OURS: servers.enter_context(serve_saved(preparation.saved))}
        agreeing = count_agreeing(targets[OURS], preparation, UNSEEN_PHOTOS)
        progress(f"{agreeing} of {UNSEEN_PHOTOS} unseen photos agree")
        for batch in PEER_BATCHES:
            peer = servers.enter_context(serve_with_mosec(preparation.saved.requests, batch, installation))
            if count_agreeing(peer, preparation, CONNECTIONS) < CONNECTIONS:
                raise RuntimeError("the classes of mosec differ from those of plain Python")
            targets[f"mosec, batches of {batch}"] = peer
        rows = measure_servers(targets, preparation.photos, effort)
    method = (
        "Pretrained ResNet-18, ResNet-50 and ViT-B/16. An OpenCV function resizes a JPEG and adds its mirror image, "
        "the rule is SoftVote, and `postprocess` returns only the class. mosec runs the same functions and the live "
        "networks in one process per core, with every member in FP32 on every photo. ensemblectl serves the saved "
        f"folder after `optimize {' '.join(SEARCH)} --write` on {SEEN_PHOTOS} photos, which chose "
        f"{describe_choice(preparation.optimization)}, and expected {preparation.optimization['speedup']:.2f} times "
        f"the speed of FP32. Of {UNSEEN_PHOTOS} photos that it never saw, {agreeing} ({agreeing / UNSEEN_PHOTOS:.1%}) "
        f"get the class of plain Python. These are also the load, on {CONNECTIONS} connections from the same cores. "
        f"Rates are medians of {effort.rounds} alternating runs of {effort.seconds:g} s, and latencies are of all runs."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    if sys.argv[1:] == ["--prepare"]:
        prepare_ensemble()
    else:
        main(measure_optimized, seconds=25)
