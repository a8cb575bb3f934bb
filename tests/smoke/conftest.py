"""The end-to-end tests of `make test`: the main job, from a wheel outside the checkout.

They run in one worker and share each step, because a step takes seconds and a check of its result almost nothing.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from support.wheels import install_wheel


@pytest.fixture(scope="session")
def ensemblectl(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The command, installed from the wheel."""
    return install_wheel(tmp_path_factory.mktemp("wheel"))
