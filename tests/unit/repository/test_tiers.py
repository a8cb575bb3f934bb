"""Every test belongs to a tier that a workflow runs, and CI proves each row of the README's table."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from support.seeds import SEED_VARIABLE
from support.tiers import MARKED_FOLDERS, ROOT, Selection, count_runs, read_make_selections, read_selections

TEST_FILES = sorted(
    path
    for path in (ROOT / "tests").rglob("*.py")
    if re.search(r"^(async def test_|def test_|class Test|Test\w+ = )", path.read_text(), re.MULTILINE)
)
GPU_TESTS = ROOT / "tests" / "gpu"
SCHEDULED_MARKERS = {"slow", "hub"}


def list_marker_sets() -> list[frozenset[str]]:
    """Return every combination of the markers that a test can have."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    names = {re.split(r"[:(]", marker)[0] for marker in settings["markers"]} - {*MARKED_FOLDERS}
    return [frozenset(markers) for size in range(len(names) + 1) for markers in itertools.combinations(names, size)]


def list_distinct_files() -> list[Path]:
    """Return one test file of each folder, and all files whose name keeps pytest from collecting them."""
    files = [file for file in TEST_FILES if not file.is_relative_to(GPU_TESTS)]
    by_folder = {file.parent: file for file in files if file.name.startswith("test_")}
    return [*by_folder.values(), *(file for file in files if not file.name.startswith("test_"))]


def find_unselected(selections: list[Selection]) -> set[Path]:
    """Return the files in which a test with some combination of markers would never run."""
    marker_sets = list_marker_sets()
    return {file for file in list_distinct_files() if 0 in count_runs(selections, file, marker_sets)}


def test_a_workflow_runs_every_test_whatever_its_markers() -> None:
    assert not find_unselected(read_selections("test.yml") + read_selections("thorough.yml"))


def test_scheduled_workflow_runs_every_test_without_a_selection() -> None:
    selections = read_selections("thorough.yml")
    assert {selection.part for selection in selections} == {"all"}
    assert not find_unselected(selections)


def test_release_waits_for_every_test_that_ci_selects_from() -> None:
    assert read_selections("release.yml") == read_make_selections("test", "test-compatibility", "test-integration")
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "release.yml").read_text())["jobs"]
    assert "test-all" in jobs["images"]["needs"]


def test_ci_runs_the_readme_command_whole_and_a_selection_of_the_other_tiers() -> None:
    expected = read_make_selections("test")
    expected += read_make_selections("test-integration", "test-compatibility", "ARGS=--selection=selected")

    assert read_selections("test.yml") == expected
    assert [selection.part for selection in expected] == ["all", "selected", "selected"]


def test_a_tier_that_no_workflow_runs_is_noticed() -> None:
    unselected = find_unselected(read_selections("test.yml") + read_make_selections("test-slow"))
    assert {"slow_full_image.py", "slow_nnunet_image.py"} < {file.name for file in unselected}


def test_ci_runs_each_test_once_unless_it_is_scheduled() -> None:
    selections = read_selections("test.yml")
    marker_sets = list_marker_sets()
    expected = [0 if markers & SCHEDULED_MARKERS else 1 for markers in marker_sets]
    for file in list_distinct_files():
        if file.name.startswith("test_"):
            assert count_runs(selections, file, marker_sets) == expected, file


def test_parts_of_the_slow_tier_run_each_file_once() -> None:
    selections = read_selections("thorough.yml")
    for file in TEST_FILES:
        if file.name.startswith("test_") and not file.is_relative_to(GPU_TESTS):
            assert count_runs(selections, file, [frozenset({"slow"})]) == [1], file


def test_only_the_scheduled_workflow_selects_a_seed() -> None:
    files = [*(ROOT / ".github" / "workflows").iterdir(), ROOT / ".ci" / "run", ROOT / "Makefile"]
    assert [file.name for file in files if SEED_VARIABLE in file.read_text()] == ["thorough.yml"]


def test_thorough_workflow_is_scheduled() -> None:
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "thorough.yml").read_text())
    triggers = workflow[True]  # YAML 1.1 reads the key `on` as a Boolean
    assert triggers["schedule"][0]["cron"]


LIST_README_MARKERS = """
import sys, pytest

class Plugin:
    def pytest_collection_finish(self, session):
        for item in session.items:
            print("proves", item.get_closest_marker("readme").args[0])

sys.exit(pytest.main(sys.argv[1:], plugins=[Plugin()]))
"""


@pytest.mark.lengthy
def test_ci_compares_each_row_of_the_readme_with_its_library() -> None:
    results = (ROOT / "README.md").read_text().partition("\n## Results\n")[2].partition("\n## ")[0]
    links = re.findall(r"^\| \[.+?\]\((.+?)\)", results, re.MULTILINE)
    assert len(links) >= 5

    files = [file for file in TEST_FILES if re.search(r"mark\.readme\(", file.read_text())]
    command = [sys.executable, "-c", LIST_README_MARKERS, "--collect-only", "-m", "readme and not (slow or hub)"]
    output = subprocess.check_output([*command, *files], cwd=ROOT, text=True)

    assert set(re.findall(r"proves (\S+)", output)) == set(links)
