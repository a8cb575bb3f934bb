"""The program of `make docs-outputs`: runs the scenarios of the given pages, or of all pages."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tempfile
from functools import cache

from support.doc_examples import ROOT
from support.manual.pages import CAPTURE_LOG, Page

_PAGE_CALL = re.compile(r"""\bPage\(["']([\w/.-]+\.md)["']\)""")


@cache
def find_scenarios() -> dict[str, list[str]]:
    """Return the node IDs of each page's scenarios."""
    scenarios: dict[str, list[str]] = {}
    for file in sorted(ROOT.glob("tests/**/test_*.py")):
        source = file.read_text()
        if not _PAGE_CALL.search(source):
            continue
        for node in ast.parse(source).body:
            if isinstance(node, ast.FunctionDef) and node.name.startswith("test_"):
                for page in set(_PAGE_CALL.findall(ast.unparse(node))):
                    scenarios.setdefault(page, []).append(f"{file.relative_to(ROOT)}::{node.name}")
    return scenarios


def run_scenarios(tests: list[str]) -> bool:
    """Return whether all pass. Only those with a cluster run in the enclosure, which has no network."""
    in_cluster = [test for test in tests if test.startswith("tests/cluster/")]
    local = [test for test in tests if test not in in_cluster]
    pytest = [sys.executable, "-m", "pytest"]
    exit_codes = []
    if local:
        exit_codes.append(subprocess.call([*pytest, *local], cwd=ROOT))
    if in_cluster:
        enclosure = [sys.executable, "tests/support/testbed/enclosure.py"]
        exit_codes.append(subprocess.call([*enclosure, *pytest, *in_cluster], cwd=ROOT))
    return not any(exit_codes)


def main() -> None:
    scenarios = find_scenarios()
    pages = sys.argv[1:] or list(scenarios)
    tests = []
    for page in pages:
        if page not in scenarios:
            sys.exit(f"PAGES: got {page}, expected some of {' '.join(sorted(scenarios))}")
        tests += [test for test in scenarios[page] if test not in tests]

    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.NamedTemporaryFile("r", dir=ROOT / "build") as log:
        os.environ[CAPTURE_LOG] = log.name
        is_complete = run_scenarios(tests)
        captured = log.read().splitlines()

    for page in pages:
        for step in Page(page).read_steps():
            if step.output is not None and step.key not in captured:
                print(f"{step.output}: no scenario filled this block", file=sys.stderr)
                is_complete = False
    sys.exit(0 if is_complete else 1)


if __name__ == "__main__":
    main()
