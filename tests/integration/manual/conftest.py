"""Scenarios that follow the manual without a cluster; see `support.manual`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.doc_examples import ROOT
from support.manual.reader import Reader


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """A reader in a folder that has only the repository's examples."""
    with Reader(tmp_path / "project") as reader:
        (reader.folder / "examples").symlink_to(ROOT / "examples")
        yield reader
