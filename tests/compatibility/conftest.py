"""Checks that the declared versions of Python and of the dependencies install and work. It needs a package index.

Pickled functions load only on the version of Python that saved them, so the stored folders run here too.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from support.environments import provide_old_environment
from support.wheels import build_wheel


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="session")
def old_programs() -> Path:
    """The `bin` folder of an environment with the Python and the libraries of the stored folders."""
    # A member's DataFrame has other dtypes in pandas 3, so a replica would reject it as different from its sample.
    return provide_old_environment("torch", "fastapi", "flask", "pandas==2.3.3")
