"""Groups files into cases by nnU-Net's file names: `CASE_0000.nii.gz` is the first channel of `CASE`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from ensemble_runtime.errors import DataError
from ensemble_runtime.integrations.nnunet.formats import FORMATS, list_input_endings
from ensemble_runtime.integrations.nnunet.masks import decode_mask_file
from ensemble_runtime.integrations.nnunet.schema import FILE_ENDINGS
from ensemble_runtime.util.installation import suggest_packages
from ensemblectl.data.file_layout import FileLayout, Item, Mask
from ensemblectl.data.listing import DataFile
from ensemblectl.util.messages import format_names

_ENDINGS = "|".join(map(re.escape, FILE_ENDINGS))
_FILE_NAME = re.compile(rf"(?P<case>.+?)(_(?P<channel>\d{{4}}))?({_ENDINGS})", re.IGNORECASE | re.DOTALL)


def group_cases(files: Sequence[DataFile], channels: int) -> list[Item]:
    """Return one item for each case. With one channel, the suffix `_0000` is optional.

    Raises:
        DataError: A file is not named like a scan, or a case lacks a channel, has too many, or has one twice.
    """
    cases: dict[str, dict[int, DataFile]] = {}
    for file in files:
        match = _FILE_NAME.fullmatch(file.name)
        if match is None:
            raise DataError(f"--data: got {file.name}, expected scans that are named like CASE_0000.nii.gz")
        channel = int(match["channel"] or 0)
        case = cases.setdefault(match["case"], {})
        if channel in case:
            raise DataError(f"--data: {case[channel].name} and {file.name} are the same channel; remove one")
        case[channel] = file

    for name, case in cases.items():
        if sorted(case) != list(range(channels)):
            found = format_names(file.name for file in case.values())
            expected = format_names(f"{name}_{channel:04}" for channel in range(channels))
            raise DataError(
                f"--data: got {found}, expected one file for each of the model's channels: {expected}; add or rename "
                "the files"
            )
    return [Item(name, name, tuple(case[channel] for channel in range(channels))) for name, case in cases.items()]


def decode_mask(content: bytes) -> Mask:
    """Read the content of a file; see `FileLayout.decode_mask`."""
    try:
        return Mask(*decode_mask_file(content))
    except ImportError as error:
        package = "pillow" if error.name == "PIL" else str(error.name)
        raise DataError(f"--expected: reading these masks requires {package}; {suggest_packages(package)}") from None


SCAN_LAYOUT = FileLayout(
    suffixes=FILE_ENDINGS,
    group=group_cases,
    result_suffixes={"application/zip": ".npz"} | {FORMATS[ending].media_type: ending for ending in FORMATS},
    decode_mask=decode_mask,
    input_suffixes={FORMATS[ending].media_type: list_input_endings(ending) for ending in FORMATS},
)


def find_labels(folder: Path, cases: Iterable[str], file_ending: str = ".nii.gz") -> dict[str, Path]:
    """Return the mask of each case, which is named like `CASE.nii.gz` and has the format of the scans.

    Raises:
        DataError: A case has none.
    """
    masks = {}
    for case in cases:
        candidates = [folder / f"{case}{ending}" for ending in list_input_endings(file_ending)]
        found = [path for path in candidates if path.is_file()]
        if not found:
            raise DataError(f"--labels: {candidates[0]} is missing; expected a folder with a mask for each case")
        masks[case] = found[0]
    return masks
