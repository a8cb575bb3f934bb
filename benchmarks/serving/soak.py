"""Soak test: load on every protocol, slow, broken and unauthenticated clients, and kills of each kind of process.

It checks the value and status of every response, and the processes' resources at the end. A gateway that exceeds its
memory cap is killed, as a container limit would do. The script exits with 1 if anything was wrong.
The environment variable GATEWAYS sets the number of gateways (default 1).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

import aiohttp
import numpy as np
import onnxruntime
import psutil
import torch
import tritonclient.grpc.aio

from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.harness.configurations import dealt_out
from benchmarks.harness.models import PIXELS, TINY_INPUT, tiny_onnx, tiny_torch
from benchmarks.harness.servers import free_port
from benchmarks.harness.serving import runtime
from benchmarks.serving.soak_clients import (
    API_KEY,
    AUTHORIZATION,
    MAX_ROWS,
    RECOVERY,
    Request,
    Rows,
    Scene,
    as_json,
    binary,
    broken,
    leaving,
    other_lane,
    over_grpc,
    over_stream,
    slow,
    without_key,
)
from ensemble_runtime.config import ApiKeys, Hosting, RuntimeConfig
from ensemble_runtime.config.capacity.sizes import queue_rows
from ensemble_runtime.server.gateway.service import BUDGET_BODIES

PAUSE = 5.0
"""Seconds between two kills."""
SETTLING = 3.0
"""Seconds without load before memory and descriptors are counted."""
GROWTH_MIB, GROWTH_FILES = 64, 16
"""Growth beyond this between start and end counts as a leak."""
MEMBERS = 2
"""Members in each of two formats."""
MAX_BODY_MIB = 25
"""Just enough for the last request, which fills the arena."""
CAP_MIB = 2 * BUDGET_BODIES * MAX_BODY_MIB
"""The private memory that a gateway may add to its idle size: twice its budget for messages and bodies."""

problems: list[str] = []
"""The problems found."""


@dataclass(frozen=True)
class Usage:
    """The total resources of a server's processes."""

    processes: int
    mib: float
    """Shared pages count once."""
    files: int

    @staticmethod
    def of(server: int) -> Usage:
        """Read the usage from the kernel."""
        found = _processes(server)
        mib = sum(process.memory_full_info().pss for process in found) / 2**20
        return Usage(len(found), mib, sum(process.num_fds() for process in found))


def soak(effort: Effort) -> Report:
    """Run the load and count the results."""
    with tempfile.TemporaryDirectory() as folder:
        paths = [*tiny_torch(Path(folder), MEMBERS), *tiny_onnx(Path(folder), MEMBERS)]
        config = dealt_out("soak", paths, TINY_INPUT, Hosting.PER_CELL)
        port = free_port()
        serving = {"grpc_port": port, "gateways": int(os.environ.get("GATEWAYS", "1"))}
        (keys := Path(folder) / "keys").write_text(f"soak={API_KEY}")
        serving |= {"api_keys": ApiKeys(file=str(keys)), "max_body_mib": MAX_BODY_MIB, "max_connection_age_ms": 5000}
        config = config.model_copy(update={"serving": config.serving.model_copy(update=serving)})
        rows = np.random.default_rng(0).random((2 * MAX_ROWS, PIXELS), dtype=np.float32)
        with runtime(config) as (base, process):
            scene = Scene(base, f"127.0.0.1:{port}", rows, _expected(paths, rows))
            before, after = asyncio.run(_play(scene, config, process.pid, effort.seconds))
        if process.returncode:
            problems.append(f"the server ended with {process.returncode}")
    for kind, tally in scene.tallies.items():
        problems.extend(f"{kind}: {count} times {what}" for what, count in tally.wrong.items())
    if after.mib > before.mib + GROWTH_MIB or after.files > before.files + GROWTH_FILES:
        problems.append(f"a leak: {before} became {after}")
    return _report(scene, before, after, effort)


def _expected(paths: Sequence[Path], rows: Rows) -> Rows:
    """Return the mean of the members, each computed by its own library."""
    answers = [
        onnxruntime.InferenceSession(path).run(None, {"x": rows})[0]
        if path.suffix == ".onnx"
        else torch.jit.load(path)(torch.from_numpy(rows)).detach().numpy()
        for path in paths
    ]
    mean: Rows = np.mean(answers, axis=0)
    return mean


async def _play(scene: Scene, config: RuntimeConfig, server: int, seconds: float) -> tuple[Usage, Usage]:
    """Run all clients concurrently; return the server's resource usage before and after."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))  # one for each synchronous client
    async with (
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=AUTHORIZATION) as session,
        tritonclient.grpc.aio.InferenceServerClient(scene.grpc) as client,
    ):
        kinds: list[tuple[str, int, Request]] = [
            ("binary", 8, binary(session)),
            ("JSON", 2, as_json(session)),
            ("compressed or chunked", 2, other_lane(session)),
            ("gRPC", 4, over_grpc(client)),
            ("gRPC streams", 2, over_stream(0)),
            ("gRPC streams, read late", 4, over_stream(5)),
            ("no API key", 2, without_key),
            ("slow to send and to read", 8, slow),
            ("disconnecting early", 2, leaving),
            ("invalid requests", 1, broken(session)),
        ]
        capping = asyncio.create_task(_enforce_cap(scene, server))
        # Warm up first: memory that the first requests allocate is not a leak.
        await _load(scene, kinds, min(10.0, seconds / 4))
        before = await _settled(server)
        scene.tallies.clear()
        killing = asyncio.create_task(_kill(scene, server, seconds - PAUSE))
        await _load(scene, kinds, seconds)
        await killing
        await _ready(session, scene.base)
        after = await _settled(server)
        capping.cancel()
        # This request fits only if every row has been freed.
        most = queue_rows(config)
        whole = np.resize(scene.rows, (most, PIXELS))
        last = Scene(scene.base, scene.grpc, whole, np.resize(scene.expected, (most, scene.expected.shape[1])))
        await last.ask_all(binary(session))
    return before, after


async def _load(scene: Scene, kinds: Sequence[tuple[str, int, Request]], seconds: float) -> None:
    scene.stop = False
    clients = [scene.client(kind, seed, ask) for kind, count, ask in kinds for seed in range(count)]
    running = asyncio.gather(*clients)
    await asyncio.sleep(seconds)
    scene.stop = True
    await running


async def _enforce_cap(scene: Scene, server: int) -> None:
    """Track the private memory of the gateways, and kill one that exceeds the cap."""
    idle = 0.0
    while True:
        with contextlib.suppress(psutil.NoSuchProcess, aiohttp.ClientError):  # a gateway is being replaced
            gateways = [
                psutil.Process(pid) for pid, role in (await _roles(scene.base, server)).items() if role == "gateway"
            ]
            for _ in range(20):
                for gateway in gateways:
                    memory = gateway.memory_info()
                    mib = (memory.rss - memory.shared) / 2**20
                    idle = idle or mib
                    scene.peak_mib = max(scene.peak_mib, mib - idle)
                    if mib - idle > CAP_MIB:
                        problems.append(f"a gateway grew by {mib - idle:.0f} MiB; the cap is {CAP_MIB} MiB")
                        gateway.kill()
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.05)


async def _settled(server: int) -> Usage:
    await asyncio.sleep(SETTLING)
    return await asyncio.to_thread(Usage.of, server)


async def _ready(session: aiohttp.ClientSession, base: str) -> None:
    until = monotonic() + RECOVERY
    while monotonic() < until:
        async with session.get(f"{base}/v2/health/ready") as response:
            if response.status == 200:
                return
        await asyncio.sleep(0.1)
    problems.append(f"not ready {RECOVERY:.0f} s after the last kill")


async def _kill(scene: Scene, server: int, seconds: float) -> None:
    """Kill a random process of each kind in turn."""
    random, until = np.random.default_rng(1), monotonic() + seconds
    killed: Counter[str] = Counter()
    while monotonic() < until:
        await asyncio.sleep(PAUSE)
        roles = await _roles(scene.base, server)
        # A new fork server imports a second copy of the libraries, which would count as a leak.
        roles = {pid: role for pid, role in roles.items() if role != "forge"}
        fewest = min(killed[role] for role in roles.values())
        pids = [pid for pid, role in roles.items() if killed[role] == fewest]
        pid = int(random.choice(pids))
        killed[roles[pid]] += 1
        scene.kills.append((monotonic(), roles[pid]))
        progress(f"killing {roles[pid]}")
        next(process for process in _processes(server) if process.pid == pid).kill()


async def _roles(base: str, server: int) -> dict[int, str]:
    """Return the kind of each child process, as named in the server's metrics."""
    async with aiohttp.ClientSession(headers=AUTHORIZATION) as session, session.get(f"{base}/metrics") as response:
        named = re.findall(r'ensemble_process_resident_bytes{pid="(\d+)",role="([^"@]+)(@?)', await response.text())
    several = {int(pid): "cell" if of_device else role for pid, role, of_device in named}
    roles = {pid: "gateway" if role.startswith("gateway") else role for pid, role in several.items()}
    return {process.pid: roles[process.pid] for process in _processes(server)[1:] if process.pid in roles}


def _processes(server: int) -> list[psutil.Process]:
    """Return the server and its descendants."""
    parent = psutil.Process(server)
    return [parent, *parent.children()]


def _report(scene: Scene, before: Usage, after: Usage, effort: Effort) -> Report:
    kills = Counter(role for _, role in scene.kills)
    rows = [
        [kind, f"{a.right:,}", f"{a.rejected:,}", f"{a.disconnected:,}", f"{a.wrong.total():,}", f"{a.slowest:.1f}"]
        for kind, a in scene.tallies.items()
    ]
    for problem in problems:
        progress(problem)
    return Report(
        f"Two TorchScript and two ONNX MLPs (784 -> 256 -> 10), a process each; requests of 1 to {MAX_ROWS:,} rows for "
        f"{effort.seconds:g} s, and every {PAUSE:g} s a process killed: "
        f"{', '.join(f'{role} {count}' for role, count in sorted(kills.items())) or 'none'}. "
        f"Memory went from {before.mib:.0f} to {after.mib:.0f} MiB "
        f"(growth {verdict(after.mib - before.mib, GROWTH_MIB, at_most=True)}), descriptors from {before.files} to "
        f"{after.files} (growth {verdict(after.files - before.files, GROWTH_FILES, at_most=True)}). "
        f"A gateway grew by at most {scene.peak_mib:.0f} MiB, under a cap of {CAP_MIB} MiB. A stream counts once. "
        "Rejected: 503 while a process was being replaced. Disconnected: the gateway was killed.",
        ["clients", "correct", "rejected", "disconnected", "wrong", "slowest, s"],
        rows,
    )


if __name__ == "__main__":
    main(soak, seconds=600, rounds=1)
    sys.exit(bool(problems))
