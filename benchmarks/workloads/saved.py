"""Ensembles from `ensemblectl.save`, compared with the same functions and models behind mosec.

`ONLY=NAME` selects one ensemble: photos, predict-photos, folds, blend or stack.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib.resources import files
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.base import clone

import ensemblectl
from benchmarks.harness.common import Effort, Report, cores, main, progress
from benchmarks.harness.load import Target
from benchmarks.harness.peer import install_mosec
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import Server, ask, free_port, start_up, wait_until_tuned
from benchmarks.workloads import breadth, breadth_models, records, records_models
from benchmarks.workloads import saved_functions as functions

COLUMNS = 40
SAMPLE_ROWS = 200
FOREST_TREES = 200
HEADER = ("ensemble", *records.HEADER[2:])
PHOTOS = [{"photo": Path(str(files("sklearn.datasets.images") / name))} for name in ("china.jpg", "flower.jpg")]
PHOTO_REQUEST = Target("", {"Content-Type": "image/jpeg"}, PHOTOS[0]["photo"].read_bytes())


@dataclass(frozen=True)
class Saved:
    """A saved ensemble, its requests, and the variables that make mosec serve the same."""

    manifest: Path
    route: str
    requests: Target
    """Without a URL."""
    peer_settings: Mapping[str, str]
    peer_module: str = "saved_mosec"


@dataclass(frozen=True)
class Workload:
    """An ensemble and its load."""

    name: str
    save: Callable[[Path], Saved]
    connections: int
    peer_batches: tuple[int, ...]
    time_factor: float
    """The length of a run, as a multiple of the effort's. A run needs enough responses for its p99."""


def save_photos(folder: Path) -> Saved:
    """Save ResNet-18 and ResNet-50 with flips."""
    members = {name: (network, functions.flip_photo) for name, network in functions.load_networks().items()}
    report = ensemblectl.save(folder / "photos", members, functions.blend_photo, data=PHOTOS, verify=False)
    return Saved(report.manifest, "/v1/models/photos:predict", PHOTO_REQUEST, {})


def save_photo_function(folder: Path) -> Saved:
    """Save the same networks with the one function that calls them."""
    networks = functions.load_networks()
    predict = partial(functions.classify_photo, networks)
    report = ensemblectl.save(folder / "photos", networks, predict=predict, data=PHOTOS, verify=False)
    return Saved(report.manifest, "/v1/models/photos:predict", PHOTO_REQUEST, {"UNCHANGED": "true"})


def save_boosters(
    folder: Path, libraries: Iterable[str], preprocess: Callable[[pd.DataFrame], pd.DataFrame], table: pd.DataFrame
) -> Saved:
    """Save the folds of records.py between two functions."""
    paths = []
    for library in libraries:
        paths += records_models.provide_folds(library, COLUMNS)
    members = {path.stem: (functions.load_booster(path), preprocess) for path in paths}
    sample = table[:SAMPLE_ROWS]
    report = ensemblectl.save(folder, members, functions.blend_records, data=sample, batched=True, verify=False)

    tables = records_models.provide_folder(COLUMNS)
    settings = {
        "MODELS": os.pathsep.join(map(str, paths)),
        "COLUMNS_FILE": str(tables / "columns.json"),
        "PREPROCESS": preprocess.__name__,
    }
    return Saved(report.manifest, f"/v1/models/{folder.name}:predict", records.build_requests("", tables, 1), settings)


def save_folds(folder: Path) -> Saved:
    """Save the LightGBM folds, with a function that gets the categories as strings."""
    table, _ = records_models.generate_table(COLUMNS)
    table = table.astype(dict.fromkeys(functions.CATEGORIES, "str"))
    return save_boosters(folder / "folds", ["LightGBM"], functions.clean_and_cast, table)


def save_blend(folder: Path) -> Saved:
    """Save the folds of all three libraries."""
    table, _ = records_models.generate_table(COLUMNS)
    return save_boosters(folder / "blend", records_models.SUFFIXES, functions.engineer, table)


def save_stack(folder: Path) -> Saved:
    """Save the stack of breadth.py, with a larger forest."""
    stack = clone(breadth_models.STACK).set_params(forest__n_estimators=FOREST_TREES)
    train = breadth_models.pipelines_of(stack=stack)
    workload = breadth_models.Workload("stack", "a stack", "save", breadth_models.generate_amounts, train)
    case = breadth.provide_case(workload, folder)
    settings = {"ENSEMBLE": str(case.pickled)}
    return Saved(case.manifest, "/v1/models/stack:predict", case.requests, settings, peer_module="breadth_mosec")


WORKLOADS = (
    Workload("photos", save_photos, connections=8, peer_batches=(2, 4), time_factor=5),
    Workload("predict-photos", save_photo_function, connections=8, peer_batches=(1,), time_factor=5),
    Workload("folds", save_folds, connections=64, peer_batches=(32, 64), time_factor=1),
    Workload("blend", save_blend, connections=64, peer_batches=(32, 64), time_factor=1),
    Workload("stack", save_stack, connections=64, peer_batches=(32, 64), time_factor=1),
)


@contextmanager
def serve_saved(saved: Saved) -> Iterator[Target]:
    """Serve the unedited manifest after autotuning."""
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    with closing(start_up(saved.manifest, port)) as server:
        target = replace(saved.requests, url=f"{base}{saved.route}")
        server.first_answer(target, 900)
        wait_until_tuned(base)
        yield target


@contextmanager
def serve_with_mosec(saved: Saved, batch: int, installation: Mapping[str, str]) -> Iterator[Target]:
    """Serve all models in one process on each core."""
    settings = {"PROCESSES": str(len(cores())), "BATCH": str(batch), **installation, **saved.peer_settings}
    settings |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    port = free_port()
    arguments = ["-m", f"benchmarks.workloads.{saved.peer_module}", "--address", "127.0.0.1", "--port", str(port)]
    arguments += ["--log-level", "error", "--timeout", "60000"]
    with closing(Server(arguments, settings)) as server:
        target = replace(saved.requests, url=f"http://127.0.0.1:{port}/predict")
        server.first_answer(target, 300)
        yield target


def require_same_predictions(ours: Target, peer: Target) -> None:
    """Raise RuntimeError if mosec's predictions differ from ours."""
    for body in [ours.body, *ours.further_bodies][: records.CHECKED_RECORDS]:
        both = [json.loads(ask(replace(target, body=body), 60))["predictions"] for target in (ours, peer)]
        if not np.allclose(*both, rtol=0, atol=1e-5):
            raise RuntimeError("the predictions of mosec differ from ours")


def measure_workload(workload: Workload, installation: Mapping[str, str], effort: Effort) -> list[list[str]]:
    """Measure one ensemble, and return the rows of the table."""
    progress(f"saving, profiling and starting the ensemble {workload.name}")
    with fresh_profiles() as scratch, ExitStack() as servers:
        saved = workload.save(scratch)
        targets = {records.OURS: servers.enter_context(serve_saved(saved))}
        for batch in workload.peer_batches:
            peer = servers.enter_context(serve_with_mosec(saved, batch, installation))
            require_same_predictions(targets[records.OURS], peer)
            targets[f"mosec, batches of {batch}"] = peer
        longer = replace(effort, seconds=effort.seconds * workload.time_factor)
        rows = records.measure_servers(targets, workload.connections, longer)
    return [[workload.name, str(workload.connections), *figures] for figures in rows]


def measure_saved(effort: Effort) -> Report:
    """Measure the selected ensembles."""
    only = os.environ.get("ONLY")
    workloads = [workload for workload in WORKLOADS if not only or workload.name == only]
    if not workloads:
        raise RuntimeError(f"ONLY: got {only!r}, expected photos, predict-photos, folds, blend or stack")
    rows = []
    with install_mosec() as installation:
        for workload in workloads:
            rows += measure_workload(workload, installation, effort)
    method = (
        "`photos` is timm's pretrained ResNet-18 and ResNet-50 in FP32. An OpenCV function resizes a JPEG of 640 x 427 "
        "pixels and adds its mirror image, and a second function averages the probabilities. "
        "`predict-photos` does all that in one function, which both servers get unchanged. `blend` is the 15 tree "
        "models of records.py, between three lines of pandas and a function that averages them. `folds` is their five "
        "LightGBM models, after a function that fills and clips a number and casts 8 columns of strings to categories. "
        f"`stack` is a ColumnTransformer before a stack of {FOREST_TREES} forest trees, histogram boosting and a "
        "ridge, without functions. These three get one JSON record in each request. "
        "ensemblectl serves the folder that `save` writes, after autotuning. mosec runs the same "
        "functions and the live models in one process per core, and batches requests within 2 ms. wrk runs on the same "
        f"cores. The figures are medians of {effort.rounds} alternating runs of {effort.seconds:g} s, or of "
        f"{WORKLOADS[0].time_factor * effort.seconds:g} s for photos."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(measure_saved, seconds=2)
