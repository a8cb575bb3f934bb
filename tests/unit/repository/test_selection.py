"""A CI run has the required files, and within its budget the tests of the packages that the latest commits changed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from datetime import date, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from support import seeds, selection
from support.affected_tests import read_modules
from support.selection import (
    BASE_VARIABLE,
    BUDGET_SECONDS,
    LATEST_COMMITS,
    REQUIRED,
    ROOT,
    estimate_seconds,
    read_changes,
    read_commit_date,
    read_selection,
    read_test_files,
    select_files,
)

DAY = date(2027, 1, 4)
PASSING = "def test_passes(): pass\n"
FILES = [f"tests/integration/test_{index}.py" for index in range(200)]


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return read_test_files(ROOT)


def list_week(first: date) -> list[date]:
    return [first + timedelta(days) for days in range(7)]


@pytest.fixture(scope="module")
def modules() -> dict[str, str]:
    return read_modules(ROOT)


@pytest.fixture(autouse=True)
def _forget_base(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(BASE_VARIABLE, raising=False)


def test_required_files_exist_and_prove_the_readme(sources: dict[str, str]) -> None:
    required = select_files(sources, {}, []).required

    for prefix in REQUIRED:
        assert any(file.startswith(prefix) for file in required), prefix
    results = (ROOT / "README.md").read_text().partition("\n## Results\n")[2].partition("\n## ")[0]
    links = re.findall(r"^\| \[.+?\]\((.+?)\)", results, re.MULTILINE)
    assert links
    for link in links:
        assert any(f'readme("{link}")' in sources[file] for file in required), link


def test_own_tests_precede_those_of_importers_and_others_are_left_out() -> None:
    modules = {
        "runtime/ensemble_runtime/data/tables/parsing.py": "",
        "runtime/ensemble_runtime/models/members/loader.py": "from ensemble_runtime.data.tables import parsing",
        "operator/ensemblectl/saving/api.py": "from ensemble_runtime.models.members.loader import (\n    load,\n)",
        "operator/ensemblectl/cli/main.py": "",
    }
    expected = [
        "tests/integration/runtime/data/tables/test_parsing.py",
        "tests/integration/runtime/data/tables/test_other.py",
        "tests/integration/runtime/models/members/test_members.py",
        "tests/integration/toolkit/saving/test_save.py",
    ]
    unrelated = ["tests/integration/runtime/data/storage/test_cache.py", "tests/integration/toolkit/cli/test_cli.py"]
    sources = dict.fromkeys(sorted(expected + unrelated), PASSING)

    selected = select_files(sources, modules, [["runtime/ensemble_runtime/data/tables/parsing.py"]])

    assert (selected.changed, selected.left_out) == (expected, unrelated)


@pytest.mark.lengthy
def test_change_of_every_package_stays_within_the_budget(sources: dict[str, str], modules: dict[str, str]) -> None:
    changed = select_files(sources, modules, [list(modules)]).changed

    assert 0.9 * BUDGET_SECONDS < sum(estimate_seconds(file, sources[file]) for file in changed) <= BUDGET_SECONDS
    for folder in ("/operator/", "/runtime/", "/toolkit/"):
        assert any(folder in file for file in changed), folder


@pytest.mark.lengthy
def test_latest_commit_keeps_its_share_after_a_wide_change(sources: dict[str, str], modules: dict[str, str]) -> None:
    latest = ["runtime/ensemble_runtime/data/storage/cache.py"]

    changed = select_files(sources, modules, [latest, list(modules)]).changed

    assert changed[0] == "tests/integration/runtime/data/storage/test_cache.py"
    assert sum("/data/storage/" in file for file in changed) >= 5


def test_changes_that_add_no_test_take_no_place() -> None:
    sources = {
        "tests/unit/test_fast.py": PASSING,
        "tests/unit/test_lengthy.py": "@pytest.mark.lengthy\n" + PASSING,
        "tests/cluster/test_nightly.py": "pytestmark = [pytest.mark.slow]\n" + PASSING,
        "tests/cluster/test_mixed.py": "@pytest.mark.slow\n" + PASSING + PASSING,
    }
    changed_paths = ["README.md", "tests/cluster/test_deleted.py", *sources]

    changed = select_files(sources, {}, [changed_paths]).changed

    assert changed == ["tests/unit/test_lengthy.py", "tests/cluster/test_mixed.py"]


def git(folder: Path, *arguments: object, **variables: str) -> None:
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *map(str, arguments)]
    subprocess.run(command, cwd=folder, env=os.environ | variables, check=True, capture_output=True)


def commit(project: Path, *files: str) -> None:
    """Change files in a commit whose date is `DAY` in UTC, but not in its time zone, nor for its author."""
    for file in files:
        (project / file).parent.mkdir(parents=True, exist_ok=True)
        with (project / file).open("a") as stream:
            stream.write(PASSING if file.endswith(".py") else "\n")
    git(project, "add", *files)
    dates = {"GIT_COMMITTER_DATE": "2027-01-05T01:00:00+03:00", "GIT_AUTHOR_DATE": "2026-01-01T00:00:00Z"}
    git(project, "commit", "--message", "Change", **dates)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    folder = tmp_path / "project"
    git(tmp_path, "init", folder)
    commit(folder, "pyproject.toml", "pytest.ini", *FILES)
    return folder


def test_history_gives_the_date_and_the_changes(project: Path) -> None:
    for file in (FILES[0], FILES[1], FILES[2], FILES[1]):
        commit(project, file)

    assert read_commit_date(project) == DAY
    assert read_changes(project) == [[FILES[1]], [FILES[2]], [FILES[1]], [FILES[0]]]


@pytest.mark.parametrize(("base", "count"), [("HEAD~1", 1), ("0" * 40, 2), ("", 2)], ids=["known", "unknown", "empty"])
def test_base_limits_the_commits(project: Path, monkeypatch: pytest.MonkeyPatch, base: str, count: int) -> None:
    commit(project, FILES[0])
    commit(project, FILES[1])
    monkeypatch.setenv(BASE_VARIABLE, base)

    assert read_changes(project) == [[FILES[1]], [FILES[0]]][:count]


def test_uncommitted_edit_is_the_latest_change(project: Path) -> None:
    commit(project, FILES[0])
    (project / FILES[1]).write_text("")

    assert read_changes(project) == [[FILES[1]], [FILES[0]]]


@pytest.mark.lengthy
def test_old_changes_expire(project: Path) -> None:
    commit(project, FILES[0])
    for _ in range(LATEST_COMMITS - 1):
        commit(project, FILES[1])
    assert [FILES[0]] in read_changes(project)

    commit(project, FILES[1])
    assert [FILES[0]] not in read_changes(project)


@pytest.mark.parametrize(("depth", "changed"), [(1, []), (2, [[FILES[1]]])])
def test_shallow_clone_does_not_take_every_file_for_changed(
    project: Path, tmp_path: Path, depth: int, changed: list[list[str]]
) -> None:
    commit(project, FILES[0])
    commit(project, FILES[1])
    git(tmp_path, "clone", "--depth", depth, project.as_uri(), "clone")

    assert read_changes(tmp_path / "clone") == changed
    assert read_commit_date(tmp_path / "clone") == DAY


def test_archive_without_history_gets_the_required_files(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    git(project, "archive", "--prefix=archive/", "--output", tmp_path / "archive.tar", "HEAD")
    subprocess.run(["tar", "-xf", "archive.tar"], cwd=tmp_path, check=True)

    selection.print_report(tmp_path / "archive")

    assert read_selection(tmp_path / "archive") == read_selection(project)
    assert "history" in capsys.readouterr().out


def run_pytest(project: Path, *arguments: str) -> tuple[int, list[str]]:
    """Return the exit code, and the files whose test passed."""
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "support.selection", "-rp", *arguments]
    result = subprocess.run(command, cwd=project, env=os.environ | variables, capture_output=True, text=True)
    return result.returncode, sorted(re.findall(r"^PASSED (\S+)::", result.stdout, re.MULTILINE))


@pytest.mark.lengthy
def test_pytest_runs_each_file_in_one_of_the_two_parts(project: Path) -> None:
    commit(project, *FILES[:3])
    selected = read_selection(project).list_files("selected")
    assert selected == sorted(FILES[:3])

    assert run_pytest(project, "tests", "--selection=selected", "--numprocesses=1") == (0, selected)
    assert run_pytest(project, "tests", "--selection=left-out") == (0, sorted(set(FILES) - set(selected)))
    assert run_pytest(project, "tests") == (0, sorted(FILES))


@pytest.mark.lengthy
def test_empty_selection_passes_but_a_failure_does_not(project: Path) -> None:
    assert run_pytest(project, "--selection=selected", "--numprocesses=1", "-k", "absent") == (0, [])
    assert run_pytest(project, "-k", "absent") == (pytest.ExitCode.NO_TESTS_COLLECTED, [])

    (project / FILES[0]).write_text("def test_fails(): assert False")
    assert run_pytest(project, "--selection=selected")[0] == pytest.ExitCode.TESTS_FAILED


@pytest.mark.lengthy
def test_only_required_tests_start_after_the_deadline(project: Path) -> None:
    required = "tests/integration/stored/test_files.py"
    commit(project, FILES[0], required)

    assert run_pytest(project, "--selection=selected", "--deadline=1") == (0, [required])
    assert run_pytest(project, "--selection=selected", f"--deadline={2**40}") == (0, [required, FILES[0]])


class RotatingCase:
    """What `rotate_slow_cases` reads of a test item."""

    def __init__(self, index: int) -> None:
        self.nodeid = f"test_file.py::test_function[{index}]"

    def get_closest_marker(self, name: str) -> pytest.Mark:
        return {"rotate": pytest.mark.rotate(3).mark, "slow": pytest.mark.slow.mark}[name]


def list_rotated_cases(day: date, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the three of twenty cases that run on a date."""
    monkeypatch.setattr(seeds, "read_commit_date", lambda root: day)
    cases = [RotatingCase(index) for index in range(20)]
    config = SimpleNamespace(hook=SimpleNamespace(pytest_deselected=lambda items: None))
    seeds.rotate_slow_cases(config, cases)
    return [case.nodeid for case in cases]


def test_consecutive_dates_rotate_through_all_slow_cases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(seeds.SEED_VARIABLE, raising=False)

    runs = [list_rotated_cases(day, monkeypatch) for day in list_week(DAY)]

    assert {len(cases) for cases in runs} == {3}
    assert len(set().union(*runs)) == 20
    assert list_rotated_cases(DAY, monkeypatch) == runs[0]


def test_seed_replaces_the_date_in_the_rotation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(seeds.SEED_VARIABLE, "7")
    cases = list_rotated_cases(DAY, monkeypatch)
    assert list_rotated_cases(DAY + timedelta(1), monkeypatch) == cases

    monkeypatch.setenv(seeds.SEED_VARIABLE, "8")
    assert list_rotated_cases(DAY, monkeypatch) != cases
