"""Presents the parts of an evaluation that show where the ensemble is wrong: its classes and its worst files.

The runtime knows only the positions of the worst rows. They become the names of files here, with thumbnails of photos.
"""

from __future__ import annotations

import math
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from io import BytesIO
from pathlib import Path

from rich.console import RenderableType

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.formatting import format_number
from ensemble_runtime.util.images.image_files import open_image
from ensemblectl.checking.evaluate.report import ClassReport, EvaluationReport, WorstFile
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.readers.formats import import_pillow
from ensemblectl.util.messages import format_names
from ensemblectl.util.reports.html import table
from ensemblectl.util.reports.terminal import titled_table

_METRIC_TITLES = {
    "f1": "F1",
    "precision": "precision",
    "recall": "recall",
    "dice": "Dice",
    "iou": "IoU",
    "averagePrecision": "AP",
    "averagePrecision50": "AP50",
    "confidence": "confidence",
}
"""In the order of the columns. The first metric that a class has ranks it."""
_TERMINAL_CLASSES = 10
_TERMINAL_FILES = 5
_OPEN_CLASSES = 20
"""The HTML report shows this many classes, and the others in a collapsed table."""
_MAX_HTML_CLASSES = 1000
_MAX_NAMES_PER_FILE = 4
_MAX_NAME_LENGTH = 60
_TERMINAL_NAME_LENGTH = 32
"""With this, the table of classes fits in 80 columns."""

STYLE = """
summary{cursor:pointer;margin-top:.6rem;color:var(--fill)}
td{white-space:nowrap}.name{display:block;width:max-content;max-width:min(18rem,32vw);overflow-wrap:anywhere}
.files{display:grid;grid-template-columns:repeat(auto-fill,minmax(9.5rem,1fr));gap:1.2rem .8rem}
figure{margin:0;min-width:0}figcaption{font-size:.9rem;overflow-wrap:anywhere}figcaption>*{display:block}
figure img{display:block;width:100%;aspect-ratio:1;object-fit:contain;background:var(--pale);margin-bottom:.3rem}
"""
_THUMBNAIL_SIZE = (192, 192)
_JPEG_QUALITY = 80


def render_breakdown(report: EvaluationReport) -> Iterator[RenderableType]:
    """Yield terminal tables of the worst classes and the worst files, if the report has any."""
    classes = _rank_classes(report)
    if classes:
        columns, rows = _tabulate_classes(classes[:_TERMINAL_CLASSES], _TERMINAL_NAME_LENGTH)
        yield titled_table(_title_classes(len(classes), _TERMINAL_CLASSES), columns, rows)
    files = report.get("worstFiles", [])[:_TERMINAL_FILES]
    if files:
        columns = ["file", *_describe_file(files[0])]
        rows = [[_make_printable(entry["file"]), *_describe_file(entry).values()] for entry in files]
        yield titled_table("Worst files", columns, rows, left=3)


def render_breakdown_html(report: EvaluationReport, thumbnails: Mapping[str, bytes]) -> Iterator[tuple[str, str]]:
    """Yield the heading and the HTML of each section. `thumbnails` has JPEG images by file name."""
    if report.get("classes"):
        yield "Classes", _render_classes(_rank_classes(report))
    if report.get("worstFiles"):
        figures = "".join(_render_file(entry, thumbnails.get(entry["file"])) for entry in report["worstFiles"])
        yield "Worst photos" if thumbnails else "Worst files", f'<div class="files">{figures}</div>'


def _rank_classes(report: EvaluationReport) -> list[ClassReport]:
    """Sort the worst classes first. Those without labels come last, or a model's unused classes would fill the top."""

    def rank(entry: ClassReport) -> tuple[bool, float, int]:
        scores = (entry["metrics"][name] for name in _METRIC_TITLES if name in entry["metrics"])
        return entry["support"] == 0, next(scores, math.inf), -entry["support"]

    return sorted(report.get("classes", ()), key=rank)


def _title_classes(count: int, limit: int) -> str:
    return "Classes, worst first" if count <= limit else f"The {limit} worst of {count:,} classes"


def _tabulate_classes(classes: Sequence[ClassReport], name_length: int) -> tuple[list[str], list[list[str]]]:
    metrics = [name for name in _METRIC_TITLES if any(name in entry["metrics"] for entry in classes)]
    columns = ["class", *(_METRIC_TITLES[name] for name in metrics), "support"]
    rows = []
    for entry in classes:
        scores = [f"{entry['metrics'][name]:.3f}" if name in entry["metrics"] else "" for name in metrics]
        rows.append([_format_name(entry["name"], name_length), *scores, f"{entry['support']:,}"])
    return columns, rows


def _render_classes(classes: Sequence[ClassReport]) -> str:
    listed = classes[:_MAX_HTML_CLASSES]
    columns, rows = _tabulate_classes(listed, _MAX_NAME_LENGTH)
    lines = [[f'<span class="name">{escape(name)}</span>', *numbers] for name, *numbers in rows]
    if any("mistakenFor" in entry for entry in listed):
        columns.append("most often mistaken for")
        for line, entry in zip(lines, listed, strict=True):
            mistake = entry.get("mistakenFor")
            line.append(escape(f"{_format_name(mistake['name'])} ({mistake['count']:,})") if mistake else "")
    html = table(columns, lines[:_OPEN_CLASSES], _title_classes(len(classes), _OPEN_CLASSES))
    others = lines[_OPEN_CLASSES:]
    if others:
        html += f"<details><summary>{len(others):,} more</summary>{table(columns, others)}</details>"
    if len(classes) > len(lines):
        html += f"<p><code>-o json</code> lists all {len(classes):,} classes.</p>"
    return html


def _render_file(entry: WorstFile, thumbnail: bytes | None) -> str:
    name = escape(_make_printable(entry["file"]))
    image = ""
    if thumbnail is not None:
        image = f'<img alt="{name}" src="data:image/jpeg;base64,{b64encode(thumbnail).decode()}">'
    facts = _describe_file(entry).items()
    lines = "".join(f"<span><small>{title}:</small> {escape(text)}</span>" for title, text in facts)
    return f"<figure>{image}<figcaption><strong>{name}</strong>{lines}</figcaption></figure>"


def _describe_file(entry: WorstFile) -> dict[str, str]:
    """Return a file's label, prediction and score by their titles."""
    facts = {"label": _format_values(entry["label"]), "prediction": _format_values(entry["prediction"])}
    for name, score in entry["metrics"].items():
        facts[_METRIC_TITLES[name]] = f"{score:.3f}"
    return facts


def _format_values(values: Sequence[str | float]) -> str:
    """Format the value of a regression, or class names, which repeat for the boxes of a detector."""
    parts = []
    for value, count in Counter(values).items():
        text = _format_name(value) if isinstance(value, str) else format_number(value)
        parts.append(text if count == 1 else f"{count} × {text}")
    return format_names(parts, _MAX_NAMES_PER_FILE) or "(none)"


def _format_name(name: str, length: int = _MAX_NAME_LENGTH) -> str:
    printable = _make_printable(name)
    return printable if len(printable) <= length else f"{printable[: length - 1]}…"


def _make_printable(text: str) -> str:
    """Escape control characters, which a terminal would obey, and the bytes of a file name that is not UTF-8."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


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
