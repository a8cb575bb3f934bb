"""A pytest plug-in that prints the times of the slowest test files."""

from __future__ import annotations

import os
import time
from collections import Counter

import pytest

_LISTED_FILES = 20


class FileTimes:
    """Sums the wall time of tests, and the CPU time of their worker with the children that it has waited for."""

    def __init__(self) -> None:
        self._cpu_mark = 0.0
        self._wall = Counter[str]()
        self._cpu = Counter[str]()

    def _take_cpu_seconds(self) -> float:
        before = self._cpu_mark
        times = os.times()
        self._cpu_mark = time.process_time() + times.children_user + times.children_system
        return self._cpu_mark - before

    def pytest_collection_finish(self) -> None:
        self._take_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.cpu_seconds = self._take_cpu_seconds()  # xdist sends a report's attributes to the controller
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._wall[report.fspath] += report.duration
        self._cpu[report.fspath] += getattr(report, "cpu_seconds", 0.0)  # a crashed worker sends none

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("slowest files")
        for file, seconds in self._wall.most_common(_LISTED_FILES):
            terminalreporter.line(f"{seconds:6.1f} s wall {self._cpu[file]:6.1f} s CPU  {file}")
