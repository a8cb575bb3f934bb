"""Runs the runtime's one-shot commands as real subprocesses."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ensemble_operator.inventory.runtime_command import RuntimeCommandError, run_runtime_command


@pytest.mark.lengthy
def test_failure_carries_runtime_message_and_exit_code(tmp_path: Path) -> None:
    config = tmp_path / "config.json"
    config.write_text("{}")
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command("serve", str(config)))
    assert caught.value.exit_code == 65
    assert "members" in str(caught.value)
    assert "ensemble-runtime: " not in str(caught.value)


def test_unknown_command_fails() -> None:
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command("dance"))
    assert caught.value.exit_code == 2
    assert "dance" in str(caught.value)


def test_crash_is_reported_with_member_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stub = tmp_path / "python"
    stub.write_text(f"#!{sys.executable}\nimport os, signal\nos.kill(os.getpid(), signal.SIGSEGV)\n")
    stub.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(stub))
    with pytest.raises(RuntimeCommandError) as caught:
        list(run_runtime_command("lengths", document={"members": [{"name": "vit"}, {"name": "gru"}]}))
    assert str(caught.value).startswith(
        "member 'vit' or member 'gru': the runtime was killed by signal 11 (Segmentation fault): a library crashed"
    )
