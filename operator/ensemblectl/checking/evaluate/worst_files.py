"""Finds the files behind the worst rows of an evaluation, and makes thumbnails of those that are photos."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.images.image_files import open_image
from ensemblectl.checking.evaluate.report import EvaluationReport, WorstFile
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.readers.formats import import_pillow

_THUMBNAIL_SIZE = (192, 192)
_JPEG_QUALITY = 80


def name_worst_files(report: EvaluationReport, files: ImageFolder | None) -> None:
    """Replace the runtime's `worstRows` by `worstFiles`, if the rows are files.

    The numbers of the rows would mislead, because they do not count the rows without a label.
    """
    worst_rows = report.pop("worstRows", None)
    if worst_rows is None or files is None:
        return
    names = files.names
    entries = []
    for worst in worst_rows:
        file = names[worst["row"]]
        entries.append(
            WorstFile(file=file, label=worst["label"], prediction=worst["prediction"], metrics=worst["metrics"])
        )
    report["worstFiles"] = entries


def make_thumbnails(report: EvaluationReport, files: ImageFolder | None) -> dict[str, bytes]:
    """Return a small JPEG of each of the report's worst files that is a photo, by file name."""
    if files is None:
        return {}
    thumbnails = {}
    for entry in report.get("worstFiles", ()):
        try:
            thumbnails[entry["file"]] = _make_thumbnail(files.folder / entry["file"])
        except DataError:  # transforms may take other files, which the report lists by name only
            continue
    return thumbnails


def _make_thumbnail(file: Path) -> bytes:
    import_pillow()
    with open_image(file, str(file)) as photo:
        image, _ = photo.decode_reduced(_THUMBNAIL_SIZE)
        thumbnail = image.convert("RGB")
    thumbnail.thumbnail(_THUMBNAIL_SIZE)
    thumbnail.info.clear()  # reports are passed on, and Pillow would copy a comment into the JPEG
    content = BytesIO()
    thumbnail.save(content, "JPEG", quality=_JPEG_QUALITY)
    return content.getvalue()
