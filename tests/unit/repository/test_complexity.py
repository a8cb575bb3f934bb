"""tools/complexity.py: what it counts, and that its list of exceptions only shrinks."""

from __future__ import annotations

import ast
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "tools" / "complexity.py"
TOOL = runpy.run_path(str(SCRIPT))


@pytest.mark.parametrize(
    ("body", "complexity"),
    [
        ("with a: return b", 1),
        ("if a: pass\n elif b: pass\n else: pass", 3),
        ("return a if b else c", 2),
        ("return a and b and c or d", 4),
        ("return [x for y in a for x in y if x if y]", 5),
        ("for x in a:\n  while x: pass", 3),
        ("async for x in a: pass", 2),
        ("try: pass\n except A: pass\n except B: pass\n finally: pass", 3),
        ("match a:\n  case 1: pass\n  case _: pass", 3),
        ("return lambda: a or b", 2),
    ],
)
def test_branches_are_counted(body: str, complexity: int) -> None:
    tree = ast.parse(f"async def f():\n {body}")
    assert dict(TOOL["measure_functions"](tree)) == {"f": complexity}


def test_nested_function_has_a_qualified_name_and_counts_for_its_parent() -> None:
    tree = ast.parse("class C:\n def f():\n  if a:\n   def g(): return a or b")
    assert dict(TOOL["measure_functions"](tree)) == {"C.f": 3, "C.f.g": 2}


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout whose list has one exception: `old`, with a complexity of 20."""
    (tmp_path / "tools").mkdir()
    (tmp_path / "runtime").mkdir()
    write_functions(tmp_path, old=20, simple=15)
    assert run_tool(tmp_path, "--write").returncode == 0
    return tmp_path


def write_functions(root: Path, **complexities: int) -> None:
    functions = [f"def {name}(a): return {' or '.join('a' * count)}\n" for name, count in complexities.items()]
    (root / "runtime" / "m.py").write_text("".join(functions))


def run_tool(root: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, SCRIPT, "--root", root, *options], capture_output=True, text=True)


def read_list(root: Path) -> list[str]:
    return (root / TOOL["EXCEPTIONS_FILE"]).read_text().splitlines()[1:]


def test_listed_function_and_function_at_the_limit_pass(checkout: Path) -> None:
    assert read_list(checkout) == ["runtime/m.py::old 20"]
    assert run_tool(checkout).returncode == 0


@pytest.mark.parametrize("options", [[], ["--write"]])
@pytest.mark.parametrize(
    ("functions", "message"),
    [
        ({"old": 20, "new": 16}, "runtime/m.py::new: got complexity 16, expected at most 15"),
        ({"old": 21}, "runtime/m.py::old: got complexity 21, expected at most 20"),
    ],
)
def test_new_or_grown_function_fails_and_is_not_listed(
    checkout: Path, functions: dict[str, int], message: str, options: list[str]
) -> None:
    write_functions(checkout, **functions)
    result = run_tool(checkout, *options)
    assert result.returncode == 1
    assert message in result.stderr
    assert read_list(checkout) == ["runtime/m.py::old 20"]


def test_simplified_function_must_leave_the_list(checkout: Path) -> None:
    write_functions(checkout, old=15)
    result = run_tool(checkout)
    assert result.returncode == 1
    assert "runtime/m.py::old: needs no exception" in result.stderr
    assert run_tool(checkout, "--write").returncode == 0
    assert read_list(checkout) == []


def test_malformed_list_is_rejected_with_its_line(checkout: Path) -> None:
    (checkout / TOOL["EXCEPTIONS_FILE"]).write_text("# comment\nruntime/m.py::old\n")
    result = run_tool(checkout)
    assert result.returncode == 1
    assert "complexity-exceptions.txt:2" in result.stderr
