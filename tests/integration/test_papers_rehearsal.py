"""Each part of `make bench-papers` completes over the stub driver."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def rehearse(folder: Path, *options: str) -> tuple[int, str]:
    """Return the exit code and the report."""
    command = [sys.executable, "-m", "benchmarks.papers.run", "--rehearse", "--output", folder, *options]
    code = subprocess.run(command, cwd=ROOT).returncode
    return code, (folder / "rehearsal.html").read_text()


@pytest.mark.parametrize(("part", "rows"), [("ensemble-4", 6), ("recurrent", 8), ("project", 2), ("up-4", 5)])
def test_part_reports_each_variant(tmp_path: Path, part: str, rows: int) -> None:
    options = ["--short"] if part.startswith("up-") else []
    code, report = rehearse(tmp_path, *options, "--parts", part, "--minutes", "14")
    assert code == 0, (tmp_path / f"rehearsal-{part}.log").read_text()[-5000:]
    assert "measures no GPU" in report.partition("<section>")[0]
    _, section, _ = re.findall(r"<section>.*?</section>", report, re.DOTALL)
    assert section.count('<th scope="row">') == rows
    assert len((tmp_path / f"rehearsal-{part}.jsonl").read_text().splitlines()) == rows
    assert "<svg" in section
    assert not list(tmp_path.glob("scratch-*"))


def test_failed_part_does_not_stop_the_next(tmp_path: Path) -> None:
    code, report = rehearse(tmp_path, "--parts", "ensemble-1", "recurrent", "--minutes", "0.0001")
    assert code == 1
    assert report.count("exceeded its time limit") == 2
