"""Checks that the declared versions of Python and of the dependencies install and work. It needs a package index."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.wheels import build_wheel


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))
