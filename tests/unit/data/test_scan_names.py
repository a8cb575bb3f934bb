"""NIfTI files form cases by nnU-Net's file names."""

from __future__ import annotations

from pathlib import Path

import pytest

from ensemble_operator.data.scans import find_masks, group_cases, list_cases
from ensemble_runtime.errors import DataError


def test_channels_are_ordered_by_their_numbers() -> None:
    names = ["b_12_0001.nii.gz", "a_0000.nii", "b_12_0000.nii.gz", "a_0001.nii"]
    assert group_cases(names, 2) == {"a": ("a_0000.nii", "a_0001.nii"), "b_12": (names[2], names[0])}


def test_single_channel_needs_no_number() -> None:
    assert list(group_cases(["a.nii.gz", "b_0000.nii.gz"], 1)) == ["a", "b"]


@pytest.mark.parametrize(
    ("names", "channels", "message"),
    [
        (["a_0000.nii.gz"], 2, "a_0000, a_0001"),
        (["a_0000.nii.gz", "a_0001.nii.gz"], 1, "one file for each"),
        (["a_0000.nii.gz", "a_0002.nii.gz"], 2, "one file for each"),
        (["a_0000.nii.gz", "a.nii"], 1, "the same channel"),
    ],
)
def test_incomplete_or_ambiguous_case_is_rejected(names: list[str], channels: int, message: str) -> None:
    with pytest.raises(DataError, match=message):
        group_cases(names, channels)


def test_folder_needs_scans_and_a_mask_for_each(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    with pytest.raises(DataError, match="no NIfTI file"):
        list_cases(tmp_path, 1)

    (tmp_path / "a_0000.nii.gz").touch()
    cases = list_cases(tmp_path, 1)
    assert cases == {"a": (tmp_path / "a_0000.nii.gz",)}
    with pytest.raises(DataError, match=r"--labels: .*a\.nii\.gz is missing"):
        find_masks(tmp_path, cases, "--labels")
