"""These tests need nnU-Net. The first run installs it and trains tiny folders, which takes a few minutes."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from support.nnunet.commands import import_folder
from support.nnunet.folders import provide_trained


@pytest.fixture(scope="session")
def imported(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Returns the manifest that `init` generates for a variant. Tests must not change it."""

    @cache
    def import_variant(variant: str) -> Path:
        return import_folder(provide_trained(variant).folder, tmp_path_factory.mktemp(variant))

    return import_variant
