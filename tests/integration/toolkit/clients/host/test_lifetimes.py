"""Crashes and exits of a subcommand, of its host and of the client."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import NoneType

import psutil
import pytest

from ensemble_runtime.commands.base import Command
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.clients.host.pool import HOSTS
from support.testbed.processes import wait_for

PLUGIN = """
import os, signal
from types import NoneType
from ensemble_runtime.commands.base import Command, Option

ACT = Command("act", "act", "actor:act", NoneType, list, (Option("ending"),))

def act(ending):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    yield [os.getpid(), os.getppid()]
    if ending == "crash":
        os.abort()
    if ending == "hang":
        signal.pause()
"""
CLIENT = """
import os, sys, actor
from ensemblectl.clients.host.client import run_runtime_command

results = run_runtime_command(actor.ACT, None, "hang")
pids = next(results)
if os.fork() == 0:  # a worker of the user's program, which cleans up what it has inherited
    results.close()
    os._exit(0)
os.wait()
print(*pids, flush=True)
sys.stdin.read()
"""
ACT = Command("act", "act", "actor:act", NoneType, list)


@pytest.fixture(autouse=True)
def _install_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "actor.py").write_text(PLUGIN)
    metadata = tmp_path / "actor-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: actor\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[ensembles.commands]\nact = actor:ACT\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def find_host(_: object = None) -> int:
    ((_, host),) = run_runtime_command(ACT, None, "return")
    return host


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_host_survives_threads_and_crashes_until_the_command_ends() -> None:
    with HOSTS.keep_alive():
        with ThreadPoolExecutor(4) as threads:
            (host,) = set(threads.map(find_host, range(8)))
        with pytest.raises(RuntimeCommandError, match="signal 6") as crash:
            list(run_runtime_command(ACT, None, "crash"))

        assert "\n" not in str(crash.value)
        assert find_host() == host
    assert not is_running(host)


def test_abandoned_subcommand_is_killed_although_it_ignores_sigterm() -> None:
    with HOSTS.keep_alive():
        with closing(run_runtime_command(ACT, None, "hang")) as results:
            subcommand, host = next(results)

        wait_for(lambda: not is_running(subcommand), "the subcommand's exit")
        assert is_running(host)


def test_idle_host_stops_although_another_one_is_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(run_runtime_command(ACT, None, "hang")) as results:
        _, busy = next(results)
        monkeypatch.setenv("OMP_NUM_THREADS", "7")

        assert not is_running(find_host())
        assert is_running(busy)


def test_killed_host_fails_its_subcommand_and_is_replaced() -> None:
    with HOSTS.keep_alive():
        results = run_runtime_command(ACT, None, "hang")
        _, host = next(results)
        psutil.Process(host).kill()

        with pytest.raises(RuntimeCommandError, match="signal 9"):
            next(results)
        assert find_host() != host


def test_changed_environment_reaches_the_next_subcommand(monkeypatch: pytest.MonkeyPatch) -> None:
    with HOSTS.keep_alive():
        find_host()
        monkeypatch.setenv("OMP_NUM_THREADS", "7")

        assert psutil.Process(find_host()).environ()["OMP_NUM_THREADS"] == "7"


def test_processes_end_with_their_client_but_not_with_its_fork() -> None:
    with subprocess.Popen([sys.executable, "-c", CLIENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        pids = list(map(int, client.stdout.readline().split()))
        assert list(map(is_running, pids)) == [True, True]
        client.kill()

    wait_for(lambda: not any(map(is_running, pids)), "the exit of the host and of its subcommand")


def test_interpreter_that_cannot_start_reports_its_last_line(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho 'libpython3.so: not found' >&2\nexit 127\n")
    python.chmod(0o755)

    with pytest.raises(RuntimeCommandError, match="exit code 127: libpython3"):
        list(run_runtime_command(ACT, None, "return", python=python))
