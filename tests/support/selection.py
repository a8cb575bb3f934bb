"""Selects the test files of a CI run, so that the run fits its time budget.

A run has the required files, a limited number of recently changed files, and the slice of the commit's date. The
selection depends only on the commit. A file's slice depends only on its path, so any seven consecutive dates cover
every file, whichever files are added in between.

As a script, this module prints the selection, and needs no virtual environment. As a pytest plug-in, it adds the option
`--selection`, which the Makefile sets from its variable SELECTION.

PYTEST_DONT_REWRITE, because `support.seeds` imports this module before pytest loads it.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import zlib
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("tests/cluster", "tests/compatibility", "tests/integration", "tests/smoke", "tests/unit")
REQUIRED = (
    # An installation of the chart, a rollout and a rollback, on real nodes.
    "tests/cluster/machines/test_verified_blend.py",
    # The released interfaces, and the files that releases have stored.
    "tests/integration/stored/",
    "tests/unit/operator/manifests/test_previous_runtime.py",
    "tests/unit/stored/",
    "tests/unit/surface/",
)
"""Every run has the files whose paths start like this, and those that prove a row of the README's results."""
SLICES = 7
LATEST_COMMITS = 50
MAX_CHANGED_FILES = 10
"""The most files that changes add to a run. The required files and the slice need the rest of the budget."""
PARTS = ("all", "selected", "left-out")

_README_MARKER = re.compile(r"^@pytest\.mark\.readme\(", re.MULTILINE)
_SCHEDULED_FILE = re.compile(r"^pytestmark = .*mark\.(slow|hub)\b", re.MULTILINE)
_MARKER_BEYOND_MAKE_TEST = re.compile(r"mark\.(lengthy|browser|proxy|extended)\b")
_NO_TESTS_COLLECTED = 5


@dataclass(frozen=True)
class Selection:
    """The test files of a commit, relative to the checkout. Each is in exactly one of the first four lists."""

    required: list[str]
    changed: list[str]
    sliced: list[str]
    left_out: list[str]
    changed_but_left_out: list[str]

    def list_files(self, part: str) -> list[str]:
        """Return the files of one of `PARTS`."""
        selected = self.required + self.changed + self.sliced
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


def read_changed_paths(root: Path) -> list[str]:
    """Return the paths that the latest commits changed, the most recent first."""
    # The oldest commit of a shallow clone has no parent, and would seem to add every file.
    commits = [f"--max-count={LATEST_COMMITS}", "--min-parents=1", "--no-merges"]
    lines = _run_git(root, "log", *commits, "--no-show-signature", "--no-renames", "--name-only", "--format=")
    return list(dict.fromkeys(lines))


def read_test_files(root: Path) -> dict[str, str]:
    """Return the source of each test file, by its relative path."""
    sources = {}
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("test_*.py")):
            sources[path.relative_to(root).as_posix()] = path.read_text()
    return sources


def _is_in_slice(file: str, day: date) -> bool:
    return zlib.crc32(file.encode()) % SLICES == day.toordinal() % SLICES


def _can_add_tests(file: str, source: str) -> bool:
    """Return False for a file that `make test` runs whole, or that only the scheduled workflow runs."""
    if _SCHEDULED_FILE.search(source):
        return False
    if file.startswith(("tests/smoke/", "tests/unit/")):
        return _MARKER_BEYOND_MAKE_TEST.search(source) is not None
    return True


def select_files(sources: dict[str, str], changed_paths: list[str], day: date) -> Selection:
    """Select from the results of `read_test_files`, `read_changed_paths` and `read_commit_date`."""
    required, sliced, others = [], [], []
    for file, source in sources.items():
        if file.startswith(REQUIRED) or _README_MARKER.search(source):
            required.append(file)
        elif _is_in_slice(file, day):
            sliced.append(file)
        else:
            others.append(file)

    changed_others = [file for file in changed_paths if file in others]
    candidates = [file for file in changed_others if _can_add_tests(file, sources[file])]
    changed = candidates[:MAX_CHANGED_FILES]
    left_out = [file for file in others if file not in changed]
    return Selection(required, changed, sliced, left_out, candidates[MAX_CHANGED_FILES:])


@cache
def read_selection(root: Path) -> Selection:
    """Return the selection of a checkout."""
    return select_files(read_test_files(root), read_changed_paths(root), read_commit_date(root))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--selection", choices=PARTS, default="all", help="run only the files that CI selects, or the rest"
    )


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
    """Let a tier pass that has no file in the selection, as the compatibility tier has on some dates."""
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
    _print_files("Files that the latest commits changed", selection.changed)
    _print_files(f"Files in the slice of {read_commit_date(root)}", selection.sliced)
    _print_files(f"Changed files left out, beyond the limit of {MAX_CHANGED_FILES}", selection.changed_but_left_out)

    is_complete = _run_git(root, "rev-parse", "--is-shallow-repository") == ["false"]
    if not is_complete:
        print("This checkout lacks some or all of its history, so changed files may be missing above.")

    print(f"Files left out in all, of which `make test` still runs the fast unit tests: {len(selection.left_out)}")
    folders = Counter(Path(file).parts[1] for file in selection.left_out)
    for folder, count in folders.items():
        print(f"  {count} in tests/{folder}")
    print("`make test-left-out` runs them, and `python3 tests/support/selection.py left-out` lists them.")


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
