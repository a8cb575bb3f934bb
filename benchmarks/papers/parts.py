"""The table of the parts, and the entry point of a part's process."""

from __future__ import annotations

import importlib
import pickle
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.papers.experiment import Scale

PYTORCH_LOOP = "PyTorch loop"
BASELINE = "paper's baseline"
PLAN = "our plan"
PLAIN_UP = "plain up"
GPU_ALONE = "GPU alone"
CORE_ALONE = "core alone"
LATENCY_PARTITION = "Latency partition"
MEMORY_PARTITION = "Memory partition"
OWN_CODE = "its own code"
SERVED = "saved and served"

MANY_CLIENTS = 32
MEMORY_SLOWDOWN = 1.5
PROJECT_FOLDS = 3


@dataclass(frozen=True)
class Part:
    """An experiment, and how the report presents it."""

    name: str
    module: str
    """Its function `run` gets an `Experiment`, followed by `arguments`. Only the part's own process imports it."""
    title: str
    method: str
    unit: str
    variants: tuple[str, ...]
    baselines: tuple[str, ...]
    """The variants by which the report divides the others."""
    minutes: float
    """The time limit."""
    arguments: tuple[int, ...] = ()


def list_parts(scale: Scale, gpu_counts: int) -> list[Part]:
    """Return the parts in their order. An ensemble is measured on `gpu_counts` different numbers of GPUs."""
    ensembles = [_describe_ensemble(scale, members, gpu_counts) for members in (1, 4, 12)]
    return [*ensembles, _describe_recurrent(), _describe_project(scale)]


def list_short_parts(scale: Scale) -> list[Part]:
    """Return the parts of the short run. The longest is last, so that it gets the time that the others leave."""
    return [_describe_plain_up(scale, 4), replace(_describe_recurrent(), minutes=2), _describe_plain_up(scale, 12)]


def _describe_members(scale: Scale, members: int) -> str:
    return (
        f"The members are {', '.join(scale.classifiers[:members])}, with random weights, in FP32, on images of "
        f"{scale.image_size} x {scale.image_size}. The PyTorch loop has one process with all members on each GPU, and "
        "no server. It uses pinned memory, channels last, TF32 and cuDNN's autotuner, and the best of the batch sizes "
        f"{', '.join(map(str, scale.batch_sizes))}. The reference for differences is PyTorch on a CPU."
    )


def _describe_plain_up(scale: Scale, members: int) -> Part:
    method = (
        f"{_describe_members(scale, members)} The command up serves them from ONNX files on one GPU, with the default "
        "settings. Its first start includes the profiles of the members that no earlier part has served. A full load "
        f"is one run of {scale.seconds:g} s, with up to {MANY_CLIENTS} HTTP clients on this machine that send "
        f"{scale.request_rows} images at a time. One client sends single images, and its figure is the inverse of its "
        "median latency."
    )
    return Part(
        name=f"up-{members}",
        module="benchmarks.papers.plain_up",
        title=f"Pochelu et al.: {members} image classifiers after a plain up",
        method=method,
        unit="images/s",
        variants=(PYTORCH_LOOP, PLAIN_UP),
        baselines=(PYTORCH_LOOP,),
        minutes=members,
        arguments=(members,),
    )


def _describe_ensemble(scale: Scale, members: int, gpu_counts: int) -> Part:
    method = (
        f"{_describe_members(scale, members)} The paper's baseline has one cell for each member, placed by worst-fit, "
        "at its best batch size. The runtime serves it and our plan from ONNX files, to HTTP clients on this machine "
        f"that send {scale.request_rows} images at a time. Each figure is one run of {scale.seconds:g} s."
    )
    return Part(
        name=f"ensemble-{members}",
        module="benchmarks.papers.ensembles",
        title=f"Pochelu et al.: {members} image classifier{'s' if members > 1 else ''}",
        method=method,
        unit="images/s",
        variants=(PYTORCH_LOOP, BASELINE, PLAN),
        baselines=(PYTORCH_LOOP, BASELINE),
        minutes=10 + 3 * members + (4 + members) * gpu_counts,
        arguments=(members,),
    )


def _describe_recurrent() -> Part:
    method = (
        "Each figure is the median latency of one row, on the first GPU and one core, so less is better. A model has "
        "random weights, and 64 steps unless its name says otherwise. A device alone runs the whole model with ONNX "
        f"Runtime. The Memory partition may take {MEMORY_SLOWDOWN} times as long as the GPU alone. GPU memory excludes "
        "the CUDA context. The reference for differences is the core alone."
    )
    return Part(
        name="recurrent",
        module="benchmarks.papers.recurrent",
        title="Chrion: recurrent models on a GPU and a core",
        method=method,
        unit="ms",
        variants=(GPU_ALONE, CORE_ALONE, LATENCY_PARTITION, MEMORY_PARTITION),
        baselines=(GPU_ALONE,),
        minutes=30,
    )


def _describe_project(scale: Scale) -> Part:
    method = (
        f"The project's function decodes a JPEG, and runs {PROJECT_FOLDS} folds of {scale.fold_architecture} on it and "
        "on its mirror image. Its own code has one process on each GPU, which calls the function in a loop, without a "
        "server. The command save stores the project from its source, and the command up serves it to HTTP "
        "clients on this machine that send one record at a time. Its members may run only on GPUs. Each figure is one "
        f"run of {scale.seconds:g} s. The reference for differences is the project's own code."
    )
    return Part(
        name="project",
        module="benchmarks.papers.project",
        title="A project, saved from its source",
        method=method,
        unit="records/s",
        variants=(OWN_CODE, SERVED),
        baselines=(OWN_CODE,),
        minutes=30,
    )


def main() -> None:
    """Run the part in the file that the runner has written."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the part stops its servers
    module, arguments = pickle.loads(Path(sys.argv[1]).read_bytes())
    importlib.import_module(module).run(*arguments)


if __name__ == "__main__":
    main()
