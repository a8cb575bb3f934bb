"""Selects the test files of a CI run, so that the run fits its time budget.

A run has the required files, and the tests of what the latest commits changed. Each changed package has a queue of
files from `support.affected_tests`. The queues share a budget of estimated seconds, and the more recent a change, the
larger its share. So the selection depends only on the commits, and on CI_BASE if that names the last tested one.
Estimates can be wrong and machines slow, so after `--deadline` only the required tests start.

As a script, this module prints the selection, and needs no virtual environment. As a pytest plug-in, it adds the
options `--selection` and `--deadline`.

PYTEST_DONT_REWRITE, because `support.seeds` imports this module before pytest loads it.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
import zlib
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from support.affected_tests import AffectedTests, read_modules

ROOT = Path(__file__).parents[2]
FOLDERS = ("tests/cluster", "tests/compatibility", "tests/integration", "tests/smoke", "tests/unit")
REQUIRED = (
    # The README's deployment, a rollout and a rollback, on real nodes.
    "tests/cluster/machines/test_readme_project.py",
    "tests/cluster/machines/test_verified_blend.py",
    # The released interfaces, and the files that releases have stored.
    "tests/compatibility/test_old_libraries.py",
    "tests/compatibility/test_recorded_requests.py",
    "tests/compatibility/test_stored_",
    "tests/integration/stored/",
    "tests/unit/operator/manifests/test_previous_runtime.py",
    "tests/unit/stored/",
    "tests/unit/surface/",
)
"""Every run has the files whose paths start like this, and those that prove a row of the README's results."""
BASE_VARIABLE = "CI_BASE"
LATEST_COMMITS = 50
BUDGET_SECONDS = 1000
"""For the files that changes add, summed over the workers. The required files need the rest of the run."""
_TEST_SECONDS = {
    "tests/cluster/machines/": 45,
    "tests/cluster/": 10,
    "tests/compatibility/": 30,
    "tests/integration/": 4,
    "tests/": 2,
}
"""Rough estimates for one test function with all its cases, by the first prefix that fits."""
_FILE_SECONDS = 5
"""For a file's imports and fixtures."""
PARTS = ("all", "selected", "left-out")

_README_MARKER = re.compile(r"^@pytest\.mark\.readme\(", re.MULTILINE)
_SCHEDULED_FILE = re.compile(r"^pytestmark = (.*|\[\s+pytest\.)mark\.(slow|hub)\b", re.MULTILINE)
_SCHEDULED_TEST = re.compile(r"^@pytest\.mark\.(slow|hub)$", re.MULTILINE)
_TEST = re.compile(r"^ *(async )?def test_", re.MULTILINE)
_MARKER_BEYOND_MAKE_TEST = re.compile(r"mark\.(lengthy|browser|proxy|extended)\b")
_NO_TESTS_COLLECTED = 5


@dataclass(frozen=True)
class Selection:
    """The test files of a commit, relative to the checkout. Each is in exactly one list."""

    required: list[str]
    changed: list[str]
    """The most relevant first."""
    left_out: list[str]

    def list_files(self, part: str) -> list[str]:
        """Return the files of one of `PARTS`."""
        selected = self.required + self.changed
        parts = {"all": selected + self.left_out, "selected": selected, "left-out": self.left_out}
        return sorted(parts[part])


def _run_git(root: Path, *arguments: str) -> list[str]:
    """Return the lines of git's output, or none if it cannot read this checkout's history."""
    can_read_history = (root / ".git").exists() and shutil.which("git") is not None
    if not can_read_history:
        return []
    return subprocess.run(["git", *arguments], cwd=root, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def read_commit_date(root: Path) -> date:
    """Return the date of HEAD in UTC. Without history, it is that of a file, which `git archive` sets to the same."""
    lines = _run_git(root, "log", "--max-count=1", "--no-show-signature", "--format=%ct")
    seconds = int(lines[0]) if lines else (root / "pyproject.toml").stat().st_mtime
    return datetime.fromtimestamp(seconds, UTC).date()


def read_changes(root: Path) -> list[list[str]]:
    """Return the changed paths of the work tree if it has any, and of each of the latest commits, the newest first."""
    base = os.environ.get(BASE_VARIABLE, "")
    has_base = bool(base) and bool(_run_git(root, "rev-parse", "--verify", "--quiet", f"{base}^{{commit}}"))
    # The oldest commit of a shallow clone has no parent, and would seem to add every file.
    commits = [f"--max-count={LATEST_COMMITS}", "--min-parents=1", "--no-merges"]
    if has_base:
        commits.append(f"{base}..HEAD")
    lines = _run_git(root, "log", *commits, "--no-show-signature", "--no-renames", "--name-only", "--format=%x00")

    changes = [_run_git(root, "diff", "HEAD", "--no-renames", "--name-only")]
    changes += [paths.split() for paths in "\n".join(lines).split("\0")]
    return [paths for paths in changes if paths]


def read_test_files(root: Path) -> dict[str, str]:
    """Return the source of each test file, by its relative path."""
    sources = {}
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("test_*.py")):
            sources[path.relative_to(root).as_posix()] = path.read_text()
    return sources


def estimate_seconds(file: str, source: str) -> int:
    """Return the time that a file adds to a run. It is 0 if `make test` or the scheduled workflow runs all of it."""
    if _SCHEDULED_FILE.search(source):
        return 0
    is_in_make_test = file.startswith(("tests/smoke/", "tests/unit/"))
    if is_in_make_test and not _MARKER_BEYOND_MAKE_TEST.search(source):
        return 0
    tests = len(_TEST.findall(source)) - len(_SCHEDULED_TEST.findall(source))
    if tests <= 0:
        return 0
    test_seconds = next(seconds for prefix, seconds in _TEST_SECONDS.items() if file.startswith(prefix))
    return _FILE_SECONDS + tests * test_seconds


def _is_required(file: str, source: str) -> bool:
    return file.startswith(REQUIRED) or _README_MARKER.search(source) is not None


def select_files(tests: dict[str, str], modules: dict[str, str], changes: list[list[str]]) -> Selection:
    """Select from the results of `read_test_files`, `read_modules` and `read_changes`."""
    required = [file for file, source in tests.items() if _is_required(file, source)]
    seconds = {file: estimate_seconds(file, source) for file, source in tests.items() if file not in required}
    affected = AffectedTests({file: tests[file] for file in seconds if seconds[file]}, modules)

    # Weighted fair queuing: a file's turn comes when its queue has received the seconds of the files before it.
    turns: dict[str, float] = {}
    for age, paths in enumerate(changes, start=1):
        queues = affected.list_queues(paths)
        for queue in queues:
            waited = 0
            for file in queue:
                turn = (waited + _FILE_SECONDS) * age * len(queues)
                turns[file] = min(turn, turns.get(file, turn))
                waited += seconds[file]

    changed = []
    remaining = BUDGET_SECONDS
    # The hash spreads a wide change over the packages, whose first files all have the same turn.
    for file in sorted(turns, key=lambda file: (turns[file], zlib.crc32(file.encode()))):
        if seconds[file] <= remaining:
            changed.append(file)
            remaining -= seconds[file]
    return Selection(required, changed, [file for file in seconds if file not in changed])


@cache
def read_selection(root: Path) -> Selection:
    """Return the selection of a checkout."""
    return select_files(read_test_files(root), read_modules(root), read_changes(root))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--selection", choices=PARTS, default="all", help="run only the files that CI selects, or the rest"
    )
    parser.addoption("--deadline", type=int, metavar="UNIX_TIME", help="from then on, start only the required tests")


def pytest_runtest_setup(item: pytest.Item) -> None:
    import pytest  # the script runs without it

    deadline = item.config.option.deadline
    if deadline is None or time.time() < deadline:
        return
    root = item.config.rootpath
    if item.path.relative_to(root).as_posix() not in read_selection(root).required:
        pytest.skip("the run is out of time")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave a file out before it is imported, because every worker imports all the files that it collects."""
    part = config.option.selection
    if part == "all" or not collection_path.match("test_*.py"):
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    is_left_out = file in read_selection(config.rootpath).left_out
    is_wanted = is_left_out == (part == "left-out")
    return None if is_wanted else True  # False would overrule pytest's own reasons to ignore a file


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Let a tier pass that has no file in the selection."""
    is_partial = session.config.option.selection != "all"
    if is_partial and session.exitstatus == _NO_TESTS_COLLECTED:
        session.exitstatus = 0


def _print_files(title: str, files: list[str]) -> None:
    print(f"{title}: {len(files)}")
    for file in files:
        print(f"  {file}")


def print_report(root: Path) -> None:
    """Print what a run has, what it leaves out, and how to run that."""
    selection = read_selection(root)
    _print_files("Required files", selection.required)
    _print_files("Files for the latest changes", selection.changed)

    is_complete = _run_git(root, "rev-parse", "--is-shallow-repository") == ["false"]
    if not is_complete:
        print("This checkout lacks some or all of its history, so the tests of changes may be missing above.")

    print(f"Files left out in all, of which `make test` still runs the fast unit tests: {len(selection.left_out)}")
    folders = Counter(Path(file).parts[1] for file in selection.left_out)
    for folder, count in folders.items():
        print(f"  {count} in tests/{folder}")
    print("`make test-integration test-compatibility ARGS=--selection=left-out` runs them.")


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description="Print the test files that CI selects for this commit.")
    parser.add_argument("part", nargs="?", choices=PARTS, help="only list these files")
    part = parser.parse_args().part
    if part is None:
        print_report(ROOT)
    else:
        print(*read_selection(ROOT).list_files(part), sep="\n")


if __name__ == "__main__":
    main()
