"""How the reports show classes, files and durations."""

from __future__ import annotations

from io import BytesIO, StringIO
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from rich.console import Console

from ensemblectl.checking.evaluate.breakdown_rendering import make_thumbnails, render_breakdown_html
from ensemblectl.checking.evaluate.rendering import render_evaluation
from ensemblectl.data.images import ImageFolder
from ensemblectl.util.messages import format_duration


def print_report(**entries: Any) -> str:
    report = {
        "output": "y",
        "rows": 10,
        "labelled": True,
        "measure": "accuracy",
        "ensemble": {"score": 0.9, "secondsPerRow": 0.252514},
        "members": [{"name": "a", "score": 0.9, "secondsPerRow": 4.17e-5}],
        "disagreement": {},
    }
    text = StringIO()
    Console(file=text, width=200, markup=False).print(render_evaluation(report | entries))
    return text.getvalue()


def make_file(name: str, **changes: Any) -> dict[str, Any]:
    return {"file": name, "label": ["cat"], "prediction": ["dog"], "metrics": {}} | changes


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [(0, "0 s"), (2.5e-7, "0.25 µs"), (0.0009997, "1 ms"), (0.9997, "1 s"), (18.24, "18.2 s"), (4321.4, "4,321 s")],
)
def test_duration_has_a_fitting_unit(seconds: float, expected: str) -> None:
    assert format_duration(seconds) == expected


def test_each_time_per_row_has_its_own_unit() -> None:
    text = print_report()
    assert "253 ms" in text and "41.7 µs" in text


def test_many_classes_are_bounded_and_the_worst_labelled_ones_come_first() -> None:
    classes = [{"name": f"c{i}.", "support": 5, "metrics": {"f1": 1 - i / 2000}} for i in range(1500)]
    classes.insert(0, {"name": "unused", "support": 0, "metrics": {"f1": 0.0}})

    text = print_report(classes=classes)
    ((_, html),) = render_breakdown_html({"classes": classes}, {})

    assert [word for word in text.split() if word[1:-1].isdigit() and word[0] == "c"] == [
        f"c{i}." for i in range(1499, 1489, -1)
    ]
    visible, _, collapsed = html.partition("<details>")
    assert (visible.count('scope="row"'), collapsed.count('scope="row"')) == (20, 980)
    assert "all 1,501 classes" in html and "unused" not in html


def test_file_names_cannot_control_the_terminal_or_break_the_encoding() -> None:
    files = [make_file("\x1b[2Jcaf\udce9.jpg", label=["cat", "cat", "dog"], prediction=[])]
    text = print_report(worstFiles=files)
    assert r"\x1b[2Jcaf\udce9.jpg" in text and "2 × cat, dog" in text and "(none)" in text
    ((_, html),) = render_breakdown_html({"worstFiles": files}, {})
    assert rb"caf\udce9.jpg" in html.encode()


def test_only_photos_get_a_thumbnail_and_it_has_no_metadata(tmp_path: Path) -> None:
    Image.new("CMYK", (800, 400)).save(tmp_path / "photo.jpg", comment="private")
    (tmp_path / "sound.wav").write_bytes(b"RIFF")
    report = {"worstFiles": [make_file(name) for name in ("sound.wav", "deleted.png", "photo.jpg")]}

    thumbnails = make_thumbnails(report, ImageFolder(tmp_path, ()))

    assert list(thumbnails) == ["photo.jpg"] and b"private" not in thumbnails["photo.jpg"]
    assert Image.open(BytesIO(thumbnails["photo.jpg"])).size == (192, 96)
    ((_, html),) = render_breakdown_html(report, thumbnails)
    assert (html.count("<figure>"), html.count("<img")) == (3, 1)


def test_classes_are_printed_for_a_log_without_members() -> None:
    text = print_report(members=[], classes=[{"name": "cat", "support": 5, "metrics": {"f1": 0.25}}])
    assert "0.250" in text and "The ensemble's accuracy is" in text
