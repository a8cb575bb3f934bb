"""The test images are rebuilt when their sources change, and not when a test run fills a cache in the checkout."""

from __future__ import annotations

from pathlib import Path

from support.testbed.images import REPOSITORY, list_sources


def test_generated_files_are_not_sources(tmp_path: Path) -> None:
    sources = ["pyproject.toml", "runtime/trees/kernel.py", "runtime/trees/table.bin"]
    others = [
        "docs/index.md",
        "operator/ensemblectl.egg-info/PKG-INFO",
        "runtime/trees/__pycache__/kernel-x86_64.bin",
        "runtime/trees/__pycache__/kernel.cpython-311.pyc",
    ]
    for name in sources + others:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    rules = (REPOSITORY / ".dockerignore").read_text()

    assert list_sources(tmp_path, rules) == [Path(name) for name in sources]
