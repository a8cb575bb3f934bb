"""Files form cases by nnU-Net's file names."""

from __future__ import annotations

from pathlib import Path

import pytest

from ensemble_runtime.errors import DataError
from ensemblectl.data.listing import DataFile
from ensemblectl.integrations.nnunet.layout import find_labels, group_cases


def group(names: str, channels: int) -> dict[str, list[str]]:
    files = [DataFile(None, f"/{name}", name, 0, "") for name in names.split()]
    return {item.stem: [file.name for file in item.files] for item in group_cases(files, channels)}


def test_channels_are_ordered_by_their_numbers() -> None:
    cases = group("b_2024_0001.nii.gz a_0000.nii b_2024_0000.nii.gz a_0001.nii", 2)
    assert cases == {"a": ["a_0000.nii", "a_0001.nii"], "b_2024": ["b_2024_0000.nii.gz", "b_2024_0001.nii.gz"]}


@pytest.mark.parametrize("ending", [".nrrd", ".mha", ".PNG"])
def test_other_formats_have_the_same_names(ending: str) -> None:
    assert group(f"a_0001{ending} a_0000{ending}", 2) == {"a": [f"a_0000{ending}", f"a_0001{ending}"]}


def test_single_channel_needs_no_number() -> None:
    assert list(group("a.nii.gz site/b_0000.nii.gz", 1)) == ["a", "site/b"]


@pytest.mark.parametrize(
    ("names", "channels", "message"),
    [
        ("a_0000.nii.gz", 2, "a_0000, a_0001"),
        ("a_0000.nii.gz a_0001.nii.gz", 1, "one file for each"),
        ("a_0000.nii.gz a_0002.nii.gz", 2, "one file for each"),
        ("a_0000.nii.gz a.nii", 1, "the same channel"),
        ("a_0000.dcm", 1, "CASE_0000.nii.gz"),
    ],
)
def test_incomplete_or_ambiguous_case_is_rejected(names: str, channels: int, message: str) -> None:
    with pytest.raises(DataError, match=message):
        group(names, channels)


def test_each_case_needs_a_label_file(tmp_path: Path) -> None:
    (tmp_path / "a.nii").touch()
    assert find_labels(tmp_path, ["a"]) == {"a": tmp_path / "a.nii"}
    with pytest.raises(DataError, match=r"--labels: .*b\.nii\.gz is missing"):
        find_labels(tmp_path, ["a", "b"])
