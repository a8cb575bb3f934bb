"""The pytest plug-in behind `--resume`, which leaves out the files that have passed.

Each result is written to pytest's cache at once, so a run may be killed at any time. The results of a file stay valid
on later commits, until the file is edited. A file is repeated whole, because its tests may share state.
"""

from __future__ import annotations

import hashlib
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest


class Result(NamedTuple):
    """The latest result of a test."""

    outcome: str
    commit: str
    skip_reason: str


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", action="store_true", help="record the results, and leave out files that have passed")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.resume:
        return
    if hasattr(config, "workerinput"):
        finished = set(config.workerinput["finished"])
    else:
        recorder = Recorder(config)
        config.pluginmanager.register(recorder)
        finished = recorder.finished_before
    config.pluginmanager.register(Selector(finished))


class Selector:
    """Deselects the files in which every selected test has passed or was skipped."""

    def __init__(self, finished: set[str]) -> None:
        self._finished = finished

    @pytest.hookimpl(trylast=True)  # after `-m` has selected the tier
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        unfinished_files = {item.path for item in items if item.nodeid not in self._finished}
        config.hook.pytest_deselected(items=[item for item in items if item.path not in unfinished_files])
        items[:] = [item for item in items if item.path in unfinished_files]


class Recorder:
    """Stores and prints the results. With xdist, only the controller has one."""

    def __init__(self, config: pytest.Config) -> None:
        self._cache = config.cache
        self._commit = _describe_commit(config.rootpath)
        self._selected: set[str] = set()
        self._running: dict[str, Result] = {}
        self._digests: dict[str, str] = {}
        self._results: dict[str, dict[str, Result]] = defaultdict(dict)
        for path in (config.rootpath / "tests").rglob("*.py"):
            file = str(path.relative_to(config.rootpath))
            self._digests[file] = hashlib.sha256(path.read_bytes()).hexdigest()
            stored = self._cache.get(f"resume/{file}", {})
            if stored.get("digest") == self._digests[file]:
                self._results[file] = {test: Result(*result) for test, result in stored["results"].items()}
        self.finished_before = set(self._find_results("passed", "skipped"))

    def _find_results(self, *outcomes: str) -> dict[str, Result]:
        matches = {}
        for _, results in sorted(self._results.items()):
            matches |= {test: result for test, result in results.items() if result.outcome in outcomes}
        return matches

    def pytest_configure_node(self, node: Any) -> None:
        # The replacement of a crashed worker must select the same tests, although the cache has changed by then.
        node.workerinput["finished"] = list(self.finished_before)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._selected.update(item.nodeid for item in session.items)

    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._selected.update(ids)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test, file = report.nodeid, report.fspath
        if test not in self._running or not report.passed:
            reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else getattr(report, "wasxfail", "")
            self._running[test] = Result(report.outcome, self._commit, reason.removeprefix("Skipped: "))
        if report.failed or report.when == "teardown":
            self._results[file][test] = self._running[test]
            self._cache.set(f"resume/{file}", {"digest": self._digests[file], "results": self._results[file]})

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.finished_before:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("results of this and earlier runs")
        passed = defaultdict(list)
        for test, result in self._find_results("passed").items():
            passed[result.commit].append(test)
        for commit, tests in passed.items():
            terminalreporter.line(f"passed on {commit}: {_describe_tests(tests)}")

        skipped = self._find_results("skipped")
        reasons = Counter((_get_file(test), result.skip_reason) for test, result in skipped.items())
        for (file, reason), count in reasons.items():
            terminalreporter.line(f"skipped: {count} in {file}: {reason}")
        for test, result in self._find_results("failed").items():
            terminalreporter.line(f"failed on {result.commit}: {test}")

        remaining = self._selected.difference(self._find_results("passed", "skipped"))
        terminalreporter.line(f"remaining of the collected tests: {_describe_tests(remaining)}")


def _get_file(test: str) -> str:
    return test.partition("::")[0]


def _describe_tests(tests: Iterable[str]) -> str:
    """Count tests by their folder, as in `5 (tests/smoke 2, tests/unit 3)`."""
    folders = Counter(Path(*Path(_get_file(test)).parts[:2]) for test in tests)
    counts = ", ".join(f"{folder} {count}" for folder, count in sorted(folders.items()))
    return f"{folders.total()} ({counts})" if folders else "0"


def _describe_commit(root: Path) -> str:
    """Return the short hash of HEAD, which ends in `-dirty` if a tracked file has changed."""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.run(command, cwd=root, capture_output=True, text=True).stdout.strip() or "an unknown commit"
