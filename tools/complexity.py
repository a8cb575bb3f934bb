"""Checks that no source function has a cyclomatic complexity above 15, apart from the listed exceptions.

A function starts at 1. Each `if`, loop, `except`, `case`, conditional expression, Boolean operator, and `for` or `if`
of a comprehension adds 1, also within its nested functions. Ruff's C901 does not count Boolean operators or
conditional expressions.

The list of exceptions may only shrink: a listed function must not become more complex, and its line must go once it
is within the limit. If you move or rename a listed function, edit its line.
"""

from __future__ import annotations

import argparse
import ast
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

LIMIT = 15
SOURCE_FOLDERS = ("operator", "runtime")
EXCEPTIONS_FILE = "tools/complexity-exceptions.txt"

_HEADER = f"# Functions with a complexity above {LIMIT}. This list may only shrink; see tools/complexity.py.\n"
_ENTRY = re.compile(r"(?P<function>\S+::\S+) (?P<complexity>\d+)")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_BRANCHES = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)


def count_branches(node: ast.AST) -> int:
    """Return the number of branches that a node adds, without those of its children."""
    if isinstance(node, ast.BoolOp):
        return len(node.values) - 1
    if isinstance(node, ast.comprehension):
        return 1 + len(node.ifs)
    return 1 if isinstance(node, _BRANCHES) else 0


def measure_functions(scope: ast.AST, prefix: str = "") -> Iterator[tuple[str, int]]:
    """Yield the qualified name and the complexity of every function in a syntax tree."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, _FUNCTIONS):
            yield prefix + node.name, 1 + sum(map(count_branches, ast.walk(node)))
        is_named_scope = isinstance(node, (*_FUNCTIONS, ast.ClassDef))
        yield from measure_functions(node, f"{prefix}{node.name}." if is_named_scope else prefix)


def find_complex_functions(root: Path) -> dict[str, int]:
    """Return the complexity of each source function above the limit, by `path::name`."""
    functions: dict[str, int] = {}
    for folder in SOURCE_FOLDERS:
        for path in sorted((root / folder).rglob("*.py")):
            tree = ast.parse(path.read_bytes(), filename=path)
            for name, complexity in measure_functions(tree):
                function = f"{path.relative_to(root).as_posix()}::{name}"
                if complexity > functions.get(function, LIMIT):  # a property's getter and setter have one name
                    functions[function] = complexity
    return functions


def read_exceptions(path: Path) -> dict[str, int]:
    """Return the allowed complexity of each listed function; empty if there is no list."""
    lines = path.read_text().splitlines() if path.exists() else []
    exceptions = {}
    for number, line in enumerate(lines, start=1):
        if not line.strip() or line.startswith("#"):
            continue
        entry = _ENTRY.fullmatch(line.strip())
        if entry is None:
            sys.exit(f"{EXCEPTIONS_FILE}:{number}: got '{line}', expected `path::function complexity`")
        exceptions[entry["function"]] = int(entry["complexity"])
    return exceptions


def write_exceptions(path: Path, functions: Mapping[str, int]) -> None:
    """Replace the list with these functions."""
    lines = [f"{function} {complexity}\n" for function, complexity in sorted(functions.items())]
    path.write_text(_HEADER + "".join(lines))


def list_violations(functions: Mapping[str, int], exceptions: Mapping[str, int]) -> list[str]:
    """Return a message for each function that is more complex than the limit or its exception allows."""
    messages = []
    for function, complexity in functions.items():
        allowed = exceptions.get(function, LIMIT)
        if complexity > allowed:
            messages.append(f"{function}: got complexity {complexity}, expected at most {allowed}; simplify it")
    return messages


def list_obsolete_exceptions(functions: Mapping[str, int], exceptions: Mapping[str, int]) -> list[str]:
    """Return a message for each listed function that is gone or within the limit."""
    remedy = "run `python tools/complexity.py --write`, or edit its line if it has moved"
    return [f"{function}: needs no exception; {remedy}" for function in exceptions if function not in functions]


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--root", type=Path, default=Path(__file__).parents[1], help="the checkout (default: this one)")
    parser.add_argument("--write", action="store_true", help=f"create {EXCEPTIONS_FILE}, or shrink it if it exists")
    options = parser.parse_args()

    path = options.root / EXCEPTIONS_FILE
    functions = find_complex_functions(options.root)
    is_first_list = options.write and not path.exists()
    exceptions = functions if is_first_list else read_exceptions(path)
    problems = list_violations(functions, exceptions)
    if not options.write:
        problems += list_obsolete_exceptions(functions, exceptions)
    if problems:
        sys.exit("\n".join(problems))
    if options.write:
        write_exceptions(path, functions)


if __name__ == "__main__":
    main()
