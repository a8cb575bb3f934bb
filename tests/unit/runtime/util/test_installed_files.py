"""A file counts as installed by the name of its folder, or by the records of an installer."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ensemble_runtime.util.installed_files import is_installed_file

RECORD = "acme/__init__.py,,\nacme-1.dist-info/RECORD,,\nsingle.py,,\n../../bin/acme,,\n"


@pytest.mark.parametrize(
    ("name", "is_installed"),
    [
        ("site-packages/any.csv", True),
        ("target/acme/data/table.csv", True),
        ("target/acme-1.dist-info/entry_points.txt", True),
        ("target/single.py", True),
        ("target/own.py", False),
        ("target/../weights.bin", False),
        ("project/acme/table.csv", False),
    ],
)
def test_only_the_files_of_packages_are_installed(tmp_path, name, is_installed):
    information = tmp_path / "target/acme-1.dist-info"
    information.mkdir(parents=True)
    (information / "RECORD").write_text(RECORD)

    assert is_installed_file(tmp_path / name) == is_installed


def test_standard_library_is_installed():
    assert is_installed_file(Path(json.__file__))
