"""The control plane's estimate of shared memory bounds the arena's real size."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import RuntimeConfig, Serving
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.config.capacity.sizes import queue_rows, shared_memory_bound
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.util.memory_files import create_memory_file

SPARSE = 2**38

_tensor = st.builds(
    lambda datatype, shape, longest: {"datatype": datatype, "shape": shape, "maxLength": longest},
    st.sampled_from(["BOOL", "FP16", "FP32", "INT64"]),
    st.lists(st.sampled_from([-1, 1, 3, 32]), max_size=3),
    st.integers(1, 40),
)


@st.composite
def configs(draw: st.DrawFn) -> RuntimeConfig:
    members = draw(st.integers(1, 12))
    devices = draw(st.integers(1, 4))
    batches = draw(st.lists(st.sampled_from([1, 8, 128, 4096]), min_size=members * devices, max_size=members * devices))
    model = {"uri": "file:///m.onnx", "format": "ONNX", "sha256": "c" * 64}
    queue = draw(
        st.fixed_dictionaries({"queueRequests": st.integers(1, 65_536)}, optional={"queueRows": st.integers(1, 9000)})
    )
    graphs = st.sampled_from([{}, {}, *({"prepare": model | {"sha256": digit * 64}} for digit in "ab")])
    remotes = draw(st.lists(st.integers(2, 4), max_size=2))
    far = draw(st.integers(1, members))
    return RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [{"name": f"m{m}", "model": model, **draw(graphs)} for m in range(members)],
            "inputs": [t | {"name": f"x{i}"} for i, t in enumerate(draw(st.lists(_tensor, min_size=1, max_size=3)))],
            "outputs": [t | {"name": f"y{i}"} for i, t in enumerate(draw(st.lists(_tensor, min_size=1, max_size=3)))],
            "devices": [{"name": f"d{d}", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1} for d in range(devices)],
            "cells": [
                {"device": f"d{d}", "member": f"m{m}", "batchSize": batches[m * devices + d]}
                for m in range(members)
                for d in range(devices)
            ]
            + [
                {"device": f"r{r}", "member": f"m{m}", "batchSize": batches[m]}
                for r in range(len(remotes))
                for m in range(far)
            ],
            "remotes": [
                {"name": f"r{r}", "url": "http://far", "tokenFile": "t", "connections": connections}
                for r, connections in enumerate(remotes)
            ],
            "serving": {
                **queue,
                "hosting": draw(st.sampled_from(["PerCell", "PerDevice"])),
                "gateways": draw(st.integers(1, 3)),
                "tracing": draw(st.sampled_from([None, {"endpoint": "http://far"}])),
            },
        }
    )


def measure_layout(config: RuntimeConfig) -> int:
    fd = create_memory_file("arena")
    try:
        os.ftruncate(fd, SPARSE)
        return Arena(expand_config(config), fd).size
    finally:
        os.close(fd)


@pytest.mark.lengthy
@settings(deadline=None)
@given(configs())
def test_size_bound_holds_and_is_tight(config: RuntimeConfig) -> None:
    size = measure_layout(config)
    bound = shared_memory_bound(config)
    assert size <= bound
    # In a very small arena, the allowance per member and cell outweighs the tensors.
    assert bound <= 2 * size + 4096 * (len(config.members) + len(expand_config(config).cells) + 4)


@settings(deadline=None)
@given(members=st.integers(2, 40), rows=st.sampled_from([1, 100, 4096, 4097, 5000, 8192]))
def test_size_bound_holds_for_a_fused_group(members: int, rows: int) -> None:
    names = [f"m{m}" for m in range(members)]
    tensor = {"datatype": "FP32", "shape": [2]}
    config = RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [{"name": name, "model": {"uri": "file:///m.onnx", "format": "ONNX"}} for name in names],
            "inputs": [tensor | {"name": "x"}],
            "outputs": [tensor | {"name": "y"}],
            "devices": [{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "d", "member": name, "batchSize": 8} for name in names],
            "folds": [names],
            "serving": {"queueRows": rows},
        }
    )
    assert measure_layout(config) <= shared_memory_bound(config)


def test_masks_of_many_classes_stay_under_a_gibibyte():
    model = {"uri": "file:///m.onnx", "format": "ONNX"}
    config = RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [{"name": f"m{m}", "model": model} for m in range(2)],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [3, 512, 512]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [21, 512, 512]}],
            "devices": [{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "d", "member": f"m{m}", "batchSize": 1} for m in range(2)],
        }
    )
    assert shared_memory_bound(config) < 2**30
    assert queue_rows(config) >= 8
    assert queue_rows(config.model_copy(update={"serving": Serving(queue_rows=64)})) == 64


def tiny(**serving: int) -> RuntimeConfig:
    tensor = {"datatype": "FP32", "shape": [1000]}
    return RuntimeConfig.model_validate(
        {
            "name": "e",
            "members": [{"name": "m", "model": {"uri": "file:///m.onnx", "format": "ONNX"}}],
            "inputs": [tensor | {"name": "x"}],
            "outputs": [tensor | {"name": "y"}],
            "devices": [{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
            "cells": [{"device": "d", "member": "m", "batchSize": 1}],
            "serving": serving,
        }
    )


ONLY_SO_MUCH = """
import resource, sys
from pathlib import Path
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.errors import SharedMemoryError
from ensemble_runtime.server.shm.arena import Arena

held = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (held + int(sys.argv[1]), -1))
try:
    print(f"{Arena.create(RuntimeConfig.model_validate_json(sys.argv[2])).size >> 20} MiB")
except SharedMemoryError as error:
    print(error)
"""


@pytest.mark.lengthy
@pytest.mark.parametrize(("mib", "said"), [(200, "12 MiB"), (8, "MiB of address space, more than this process may")])
def test_arena_takes_little_more_address_space_than_memory(mib: int, said: str) -> None:
    """Some kernels give a process 512 GiB, some shells much less."""
    config = tiny(queueRows=1024).model_dump_json(by_alias=True)
    run = [sys.executable, "-c", ONLY_SO_MUCH, str(mib << 20), config]
    assert said in subprocess.run(run, capture_output=True, text=True, check=True).stdout


def test_unlimited_tmpfs_passes_capacity_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel reports neither its size nor its free space."""
    unlimited = os.statvfs_result((4096, 4096, 0, 0, 0, 0, 0, 0, 4096, 255))
    monkeypatch.setattr(os, "fstatvfs", lambda _: unlimited)
    arena = Arena.create(tiny(queueRows=16))
    assert arena.size > 0
    os.close(arena.fd)
