"""Test bed for the operator's benchmarks: a real control plane with KWOK nodes, timed through its audit log."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tests"))

from support.testbed.binaries import CONTROL_PLANE, provide  # noqa: E402  # the path to it is set above
from support.testbed.controlplane import ControlPlane  # noqa: E402
from support.testbed.kwok import Kwok, gpu_node  # noqa: E402
from support.testbed.operating import Space  # noqa: E402

GPUS = 8
MODELS = tuple(f"model-{i:02}" for i in range(20))


@contextmanager
def bed(nodes: int) -> Iterator[tuple[Kwok, Space]]:
    """Start a control plane with nodes of eight GPUs each, and a namespace with the profiles of all models."""
    programs = provide((*CONTROL_PLANE, "kwok"), print)
    with (
        tempfile.TemporaryDirectory() as folder,
        ControlPlane(programs, Path(folder)) as plane,
        Kwok(programs["kwok"], plane) as kwok,
    ):
        plane.install_crds(ROOT / "crds")
        kwok.add(*(gpu_node(f"node-{i:04}", count=GPUS) for i in range(nodes)))
        space = Space(plane, plane.namespace())
        for i, model in enumerate(MODELS):
            space.profiles(model, seconds=0.004 + 0.001 * i, memory_mib=2048 + 512 * i)
        yield kwok, space


def members(i: int) -> dict[str, float]:
    """Two of the models, by weight: 190 pairs, each a distinct planning problem."""
    pairs = tuple(combinations(MODELS, 2))
    return dict.fromkeys(pairs[i % len(pairs)], 1.0)
