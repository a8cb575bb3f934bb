"""Tables adapt to the terminal width."""

from __future__ import annotations

import io

import pytest
from rich.console import Console, Group

from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.util.reports.terminal import titled_table

MEMBERS = ("resnet-50-imagenet", "deit-small-distilled", "vgg-19")
REASON = "without it the rate falls by 23.0%"
ROWS = [[f"sim{i}", "NVIDIA-A100-SXM4-40GB", MEMBERS[i % 3], REASON, "32", f"{i},100 of 40,960"] for i in range(16)]
COLUMNS = ["device", "type", "member", "reason", "batch size", "MiB"]


def render(width: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width, highlight=False)
    console.print(titled_table("Why", COLUMNS, ROWS, left=4))
    text = console.file.getvalue()
    return [line.rstrip() for line in text.splitlines()]


@pytest.mark.parametrize("width", [200, 100, 80, 60, 40])
def test_table_fits_width_without_splitting_numbers(width: int) -> None:
    lines = render(width)
    assert max(map(len, lines)) <= width
    for device, *_, figure in ROWS:
        found = next(line for line in lines if line.split()[:1] == [device])
        if width >= 100:
            assert found.endswith(figure)
        assert any(figure in line for line in lines)


def test_wide_terminal_shows_one_line_per_row() -> None:
    assert len(render(200)) == len(render(1000)) <= len(ROWS) + 5


def test_long_list_in_the_first_column_wraps_within_the_table() -> None:
    console = Console(file=io.StringIO(), width=50)
    console.print(titled_table("Candidates", ["members", "speedup"], [[", ".join(MEMBERS), "2.50x"]]))

    lines = [line.split() for line in console.file.getvalue().splitlines()]
    assert ["members", "speedup"] in lines
    assert ["resnet-50-imagenet,", "2.50x"] in lines


def test_headers_wrap_before_cells() -> None:
    console = Console(file=io.StringIO(), width=28)
    console.print(titled_table("Why", ["device", "share of time"], [["sim10", "100%"]]))
    assert "sim10" in console.file.getvalue()


@pytest.mark.parametrize("text", ["pip install 'ensemblectl[xgboost]'", "not found: [/models/a.onnx]", "a:x:b"])
def test_text_is_not_interpreted_as_markup(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    emit(OutputFormat.TABLE, None, lambda: Group(titled_table("Conditions", ["message"], [[text]]), text))
    assert capsys.readouterr().out.count(text) == 2
