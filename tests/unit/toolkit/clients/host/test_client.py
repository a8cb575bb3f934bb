"""Runs the runtime's one-shot commands as real subprocesses."""

from __future__ import annotations

import inspect
import pkgutil
import sys
from dataclasses import replace
from pathlib import Path
from types import NoneType

import pytest

from ensemble_runtime.commands.messages.fetch import FetchRequest
from ensemble_runtime.commands.table import BUILT_IN_COMMANDS, DEVICES, FETCH, PLUGIN_COMMANDS, SERVE
from ensemble_runtime.config import Member, ModelSource, Schema
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command


@pytest.mark.lengthy
def test_failure_carries_runtime_message_and_exit_code() -> None:
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command(SERVE, Schema()))
    assert caught.value.exit_code == 65
    assert "members" in str(caught.value)
    assert "ensemble-runtime: " not in str(caught.value)


def test_unknown_command_fails() -> None:
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command(replace(DEVICES, name="dance"), None))
    assert caught.value.exit_code == 2
    assert "dance" in str(caught.value)


def test_crash_is_reported_with_member_names(tmp_path: Path) -> None:
    stub = tmp_path / "python"
    stub.write_text(f"#!{sys.executable}\nimport os, signal\nos.kill(os.getpid(), signal.SIGSEGV)\n")
    stub.chmod(0o755)
    members = [Member(name=name, model=ModelSource(uri="file:///m.onnx", format="ONNX")) for name in ("vit", "gru")]
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command(FETCH, FetchRequest(members=members), python=stub))
    assert str(caught.value).startswith(
        "member 'vit' or member 'gru': the runtime was killed by signal 11 (Segmentation fault): a library crashed"
    )


@pytest.mark.lengthy
def test_each_handler_accepts_its_request_and_options() -> None:
    toolkit = [name for name in PLUGIN_COMMANDS.list_names() if " " not in name]  # integrations need their libraries
    for command in (*BUILT_IN_COMMANDS.values(), *map(PLUGIN_COMMANDS.load, toolkit)):
        request = [] if command.request is NoneType else [None]
        keywords = [option.keyword for option in command.options] + ["emit"] * command.emits
        inspect.signature(pkgutil.resolve_name(command.handler)).bind(*request, **dict.fromkeys(keywords))


PLUGIN = """
import os
from types import NoneType
from ensemble_runtime.commands.base import Command

COUNT = Command("noisy count", "count", "noisy:count", NoneType, int)

def count():
    for number in (1, 2):
        print("from Python")
        os.write(1, b"from a native library")
        yield number
"""


@pytest.mark.lengthy
def test_plugin_that_prints_runs_beside_a_broken_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "noisy.py").write_text(PLUGIN)
    metadata = tmp_path / "noisy-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: noisy\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[ensembles.commands]\nnoisy count = noisy:COUNT\nbroken = absent:X\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    assert list(run_runtime_command(replace(DEVICES, name="noisy count", result=int), None)) == [1, 2]
    with pytest.raises(RuntimeCommandError, match="cannot load 'broken'"):
        list(run_runtime_command(replace(DEVICES, name="broken"), None))
