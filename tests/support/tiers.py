"""Finds out which tests the workflows run, from the workflows, `.ci/run` and the Makefile themselves."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
MARKED_FOLDERS = ("cluster", "integration")
"""Every test in these folders of `tests` gets the folder's name as a marker."""


@dataclass(frozen=True)
class Selection:
    """The tests that one pytest command runs."""

    paths: tuple[Path, ...]
    ignored: tuple[Path, ...]
    expression: str
    """The argument of `-m`."""
    part: str
    """The argument of `--selection`."""

    def collects(self, file: Path) -> bool:
        """Return whether the command reads this file."""
        if not set(file.parents).isdisjoint(self.ignored):
            return False
        is_in_folder = not set(file.parents).isdisjoint(self.paths)
        return file in self.paths or (is_in_folder and file.name.startswith("test_"))

    def matches(self, markers: frozenset[str]) -> bool:
        """Return whether the command runs a collected test that has these markers."""
        return not self.expression or _evaluate(self.expression, markers)


@cache
def _evaluate(expression: str, markers: frozenset[str]) -> bool:
    """Evaluate a marker expression, which is also valid Python."""
    values = {word: word in markers for word in re.findall(r"\w+", expression)}
    return eval(expression, {}, values)


def count_runs(selections: list[Selection], file: Path, marker_sets: list[frozenset[str]]) -> list[int]:
    """Return how many of the commands would run a test in this file, for each set of markers that it could have."""
    collecting = [selection for selection in selections if selection.collects(file)]
    folder = file.relative_to(ROOT / "tests").parts[0]
    implied = {folder} if folder in MARKED_FOLDERS else set()
    return [sum(selection.matches(markers | implied) for selection in collecting) for markers in marker_sets]


@cache
def read_selections(workflow: str) -> list[Selection]:
    """Return the pytest commands that a workflow runs: directly, through make, or in `.ci/run`."""
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / workflow).read_text())["jobs"]
    scripts = [script for job in jobs.values() for script in _list_scripts(job)]
    if any(".ci/run" in script for script in scripts):
        scripts.append(subprocess.check_output([ROOT / ".ci" / "run", "--dry-run"], text=True))

    commands = re.sub(r"#.*", "", "\n".join(scripts))
    selections = _parse_commands(commands)
    for arguments in re.findall(r"(?<!`)\bmake (.*\btest\b.*)", commands):
        selections += read_make_selections(*shlex.split(arguments))
    return selections


def read_make_selections(*targets: str) -> list[Selection]:
    """Return the pytest commands of make targets."""
    environment = {"PATH": os.environ["PATH"]}  # without the variables of a calling make
    output = subprocess.check_output(["make", "--dry-run", *targets], cwd=ROOT, env=environment, text=True)
    return _parse_commands(output)


def _parse_commands(script: str) -> list[Selection]:
    selections = []
    for arguments in re.findall(r"/pytest (.*)", script):
        words = shlex.split(arguments)
        paths = tuple(ROOT / word for word in words if word.startswith("tests/"))
        ignored = tuple(ROOT / folder for folder in re.findall(r"--ignore=(\S+)", arguments))
        expression = words[words.index("-m") + 1] if "-m" in words else ""
        option = re.search(r"--selection=(\S+)", arguments)
        selections.append(Selection(paths, ignored, expression, option[1] if option else "all"))
    return selections


def _list_scripts(job: dict) -> list[str]:
    """Return the scripts of a job's steps, for each entry of its matrix."""
    scripts = [step.get("run", "") for step in job["steps"]]
    parts = job.get("strategy", {}).get("matrix", {}).get("tests", [""])
    expanded = [script.replace("${{ matrix.tests }}", part) for script in scripts for part in parts]
    return list(dict.fromkeys(expanded))
