"""Fixtures that run an ensemble in real processes, with a test's script in place of the gateway."""

from __future__ import annotations

import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil
import pytest

from ensemble_runtime.config import RuntimeConfig
from support.pipeline_models import write_onnx_models

DRIVER = Path(__file__).with_name("driver.py")
PATIENCE = 180.0
"""Longer than the waits of a script, whose own error is more useful."""


def simulated(
    members: Any = ("a", "b"),
    cells: list[tuple[str, str, int]] | None = None,
    seconds: dict[str, float] | float = 0.0,
    copies: float = 0.0,
    **changes: Any,
) -> RuntimeConfig:
    """Return the configuration of an ensemble on simulated devices.

    Args:
        members: Member names, or dicts of member fields.
        cells: (device, member, batch size); by default one device and batch size 8 per member.
        seconds: Batch time, per member or for all.
        copies: Upload time and download time of a batch.
        changes: Other fields of the configuration.
    """
    members = [{"name": m} if isinstance(m, str) else m for m in members]
    names = [m["name"] for m in members]
    cells = cells or [(f"on-{name}", name, 8) for name in names]
    costs = seconds if isinstance(seconds, dict) else dict.fromkeys(names, seconds)
    stated = {name: {1: costs.get(name, 0.0), 64: costs.get(name, 0.0)} for name in names}
    there = {name: {1: copies} for name in names}
    ways = {"uploadSeconds": there, "downloadSeconds": there} if copies else {}
    model = {"uri": "file:///none", "format": "ONNX"}
    return RuntimeConfig.model_validate(
        {
            "name": "ensemble",
            "members": [{"model": model, **m} for m in members],
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [
                {"name": d, "kind": "Simulated", "type": "sim", "memoryBytes": 1 << 30, "seconds": stated, **ways}
                for d in dict.fromkeys(device for device, _, _ in cells)
            ],
            "cells": [{"device": d, "member": m, "batchSize": b} for d, m, b in cells],
            "listen": {"port": 0},
            **changes,
        }
    )


@dataclass
class Ensemble:
    """A running ensemble, seen from outside. Its process is the supervisor."""

    process: BaseProcess
    inbox: Connection
    folder: Path

    def hear(self, seconds: float = PATIENCE) -> Any:
        """Return the script's next message or its result; fail with the traceback and the log on any other outcome."""
        try:
            if self.inbox.poll(seconds):
                kind, value = self.inbox.recv()
                if kind in ("told", "result"):
                    return value
                pytest.fail(f"{kind}: {value}\n{self.log()}")
        except EOFError:
            pytest.fail(f"ended without a word, exit code {self.exit_code()}\n{self.log()}")
        pytest.fail(f"nothing heard for {seconds} s\n{self.log()}")

    def refusal(self) -> tuple[str, int, str]:
        """Return the class, exit code and message of a startup error, and check that no process is left."""
        assert self.inbox.poll(PATIENCE), self.log()
        kind, (name, code, message) = self.inbox.recv()
        assert kind == "refused"
        assert self.exit_code() == code
        self.assert_gone()
        return name, code, message

    def exit_code(self, seconds: float = PATIENCE) -> int | None:
        """The supervisor's exit code, negative if a signal ended it."""
        self.process.join(seconds)
        return self.process.exitcode

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal to the supervisor."""
        assert self.process.pid
        os.kill(self.process.pid, number)

    def processes(self) -> list[psutil.Process]:
        """All living processes of this ensemble."""
        return [p for p in psutil.process_iter() if _session(p.pid) == self.process.pid and _living(p)]

    def wait_for_log(self, text: str) -> None:
        """Wait until the log contains a text."""
        limit = time.monotonic() + PATIENCE
        while text not in self.log():
            assert time.monotonic() < limit, f"not logged: {text}\n{self.log()}"
            time.sleep(0.01)

    def assert_gone(self, seconds: float = PATIENCE) -> None:
        """Assert that no process is left that could hold the shared memory."""
        limit = time.monotonic() + seconds
        while left := self.processes():
            assert time.monotonic() < limit, f"left behind: {left}\n{self.log()}"
            time.sleep(0.01)

    def assert_no_lost_wakeups(self) -> None:
        """Assert that the arena counted no lost wake-up, unless a process died.

        Each one is logged as it is counted, and the log can still be read after the runtime has exited.
        """
        log = file.read_text() if (file := self.folder / "log.txt").exists() else ""
        assert "process ended" in log or "lost wake-up" not in log, log[-6000:]

    def log(self) -> str:
        file = self.folder / "log.txt"
        return file.read_text()[-6000:] if file.exists() else "no log"


def _session(pid: int) -> int | None:
    try:
        return os.getsid(pid)
    except OSError:
        return None


def _living(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


@pytest.fixture(scope="session")
def fork_server() -> Any:
    """Return a fork server that has imported the pipeline but not the tests or torch."""
    context = multiprocessing.get_context("forkserver")
    runtime = ["server.supervise.supervisor", "server.dispatch.transforms.pipeline", "models.backends.onnx.model"]
    context.set_forkserver_preload(["uvloop", "pytest", *(f"ensemble_runtime.{module}" for module in runtime)])
    return context


Start = Callable[..., Ensemble]


@pytest.fixture
def start(fork_server: Any, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Start]:
    """start(config, "script", *arguments) starts an ensemble whose gateway runs a coroutine of the test's file.

    `constants` replaces constants of the runtime's modules, by their dotted names.
    """
    started: list[Ensemble] = []

    def start_one(
        config: RuntimeConfig, script: str = "nothing", *arguments: Any, constants: dict[str, Any] | None = None
    ) -> Ensemble:
        inbox, outbox = fork_server.Pipe(duplex=False)
        folder = tmp_path / str(len(started))
        folder.mkdir()
        job = (config.model_dump_json(by_alias=True), str(folder), str(request.path), script, arguments, outbox)
        variables = {"job": job, "constants": constants or {}}
        process = fork_server.Process(target=runpy.run_path, args=(str(DRIVER), variables, "<driver>"))
        process.start()
        outbox.close()
        started.append(Ensemble(process, inbox, folder))
        return started[-1]

    yield start_one
    for ensemble in started:
        ensemble.process.kill()
        ensemble.process.join()
        ensemble.assert_gone()
    for ensemble in started:
        ensemble.assert_no_lost_wakeups()


@pytest.fixture
def run(start: Start) -> Callable[..., Any]:
    """run(config, "script", *arguments) returns the script's result and checks for a clean shutdown."""

    def run_to_the_end(config: RuntimeConfig, script: str, *arguments: Any, **options: Any) -> Any:
        ensemble = start(config, script, *arguments, **options)
        result = ensemble.hear()
        assert ensemble.exit_code() == 0, ensemble.log()
        ensemble.assert_gone()
        return result

    return run_to_the_end


@pytest.fixture(scope="session", name="simulated")
def simulated_fixture() -> Callable[..., RuntimeConfig]:
    return simulated


@pytest.fixture(scope="session")
def model_files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the models that models.py and `write_onnx_models` write."""
    folder = tmp_path_factory.mktemp("models")
    write_onnx_models(folder)
    script = Path(__file__).with_name("models.py")
    subprocess.run([sys.executable, "-W", "ignore", str(script), str(folder)], check=True, timeout=100)
    return folder


@pytest.fixture(scope="session")
def on_cores(model_files: Path) -> Callable[..., RuntimeConfig]:
    """on_cores({"a": {"file": "moody", ...}, ...}, **changes) spreads members over the cores.

    A file is TorchScript, unless its name ends with `.onnx`.
    """

    def configure(members: dict[str, dict[str, Any]], stacking: str | None = None, **changes: Any) -> RuntimeConfig:
        def source(name: str) -> dict[str, Any]:
            if name.endswith(".onnx"):
                return {"uri": (model_files / name).as_uri(), "format": "ONNX"}
            return {"uri": (model_files / f"{name}.pt").as_uri(), "format": "TorchScript"}

        cores = sorted(os.sched_getaffinity(0))
        places = {name: f"core-{cores[i % len(cores)]}" for i, name in enumerate(members)}
        combination = {"rule": "Mean", "predictions": "Values"}
        if stacking:
            combination = {"rule": "Stacking", "predictions": "Values", "model": source(stacking)}
        return RuntimeConfig.model_validate(
            {
                "name": "ensemble",
                "members": [
                    {"name": name, "model": source(fields["file"]), **{k: v for k, v in fields.items() if k != "file"}}
                    for name, fields in members.items()
                ],
                "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
                "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
                "combination": combination,
                "devices": [
                    {"name": place, "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [int(place[5:])]}
                    for place in dict.fromkeys(places.values())
                ],
                "cells": [{"device": place, "member": name, "batchSize": 8} for name, place in places.items()],
                "listen": {"port": 0},
                **changes,
            }
        )

    return configure
