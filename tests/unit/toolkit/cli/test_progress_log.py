"""The progress of long steps, without a terminal."""

from __future__ import annotations

import logging
import queue
from logging.handlers import QueueHandler

from ensemblectl.cli.output import ProgressLog
from ensemblectl.util.messages import logger, progress, summarize_messages


def test_blocked_step_is_logged_again_and_again_while_other_messages_are_held_back(monkeypatch):
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    monkeypatch.setattr(logger, "handlers", [QueueHandler(records)])
    log = ProgressLog(interval=0.001)
    log.add_task("hidden", visible=False)
    task = log.add_task("profiling", total=4, detail="")
    log.update(task, advance=1, detail="gru on cpu-1")

    with summarize_messages("starting", verbose=False), log:
        lines = [records.get(timeout=60).getMessage() for _ in range(2)]

    assert [line.partition(" (after ")[0] for line in lines] == ["profiling: gru on cpu-1, 25%"] * 2


def test_commands_log_their_progress_without_a_terminal(capsys):
    with progress() as display:
        assert isinstance(display, ProgressLog)
