"""`make bench NAME=...` reaches every benchmark."""

from __future__ import annotations

import re
import runpy
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]
BENCHMARKS = runpy.run_path(str(ROOT / "benchmarks" / "__main__.py"))["BENCHMARKS"]


def run_make(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["make", "--no-print-directory", *arguments], cwd=ROOT, capture_output=True, text=True)


def list_benchmarks() -> list[str]:
    return re.findall(r"^  make bench NAME=(\S+)", run_make("bench", "NAME=").stdout, re.MULTILINE)


def test_each_name_runs_existing_scripts() -> None:
    names = list_benchmarks()
    assert len(names) > 20
    for name in names:
        commands = run_make("--dry-run", "bench", f"NAME={name}").stdout
        assert f"-m benchmarks {name}" in commands
        scripts = [f"benchmarks/{module.replace('.', '/')}.py" for module in BENCHMARKS[name].modules]
        assert scripts, name
        assert all((ROOT / script).is_file() for script in scripts), name


def test_unknown_name_is_an_error() -> None:
    done = run_make("bench", "NAME=absent")
    assert done.returncode != 0
    assert "got 'absent'" in done.stderr


def test_help_has_one_line_for_all_benchmarks_but_the_papers() -> None:
    assert re.findall(r"make (bench\S*)", run_make("help").stdout) == ["bench", "bench-papers"]
