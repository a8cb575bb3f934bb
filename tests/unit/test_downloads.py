"""What a test downloads is listed in `support.downloads`, because its suite may run without a network."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from support import downloads, environments
from support.testbed import enclosure

TESTS = Path(__file__).parents[1]


def test_every_module_with_an_environment_is_listed() -> None:
    providers = [provider.func if isinstance(provider, partial) else provider for provider in downloads.SLOW.values()]
    listed = {provider.__module__ for provider in providers}
    files = [
        file for file in TESTS.rglob("*.py") if re.search(r"(?<![.\w])(?<!def )provide_environment\(", file.read_text())
    ]
    modules = {".".join(file.relative_to(TESTS).with_suffix("").parts) for file in files}
    assert modules and not modules - listed, "add their functions to tests/support/downloads.py"


def test_missing_environment_in_the_enclosure_names_the_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "CACHE", tmp_path)
    monkeypatch.setenv(enclosure.MARK, "")
    with pytest.raises(RuntimeError, match=r"downloads\.py"):
        environments.provide_environment("pytest")
