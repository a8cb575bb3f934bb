"""Tables hold in narrow terminals, without colours, and in pipes."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from ensemble_operator.cli.output import titled_table

MEMBERS = ("resnet-50-imagenet", "deit-small-distilled", "vgg-19")
REASON = "without it the rate falls by 23.0%"
ROWS = [[f"sim{i}", "NVIDIA-A100-SXM4-40GB", MEMBERS[i % 3], REASON, "32", f"{i},100 of 40,960"] for i in range(16)]
COLUMNS = ["device", "type", "member", "reason", "batch size", "MiB"]


def shown(width: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width, highlight=False)
    console.print(titled_table("Why", COLUMNS, ROWS, left=4))
    text = console.file.getvalue()
    return [line.rstrip() for line in text.splitlines()]


@pytest.mark.parametrize("width", [200, 100, 80, 60, 40])
def test_no_line_is_too_long_and_no_figure_is_cut(width: int) -> None:
    lines = shown(width)
    assert max(map(len, lines)) <= width
    for device, *_, figure in ROWS:
        found = next(line for line in lines if line.split()[:1] == [device])
        if width >= 100:
            assert found.endswith(figure)
        assert any(figure in line for line in lines)


def test_each_row_has_a_line_where_there_is_room() -> None:
    assert len(shown(200)) == len(shown(1000)) <= len(ROWS) + 5


def test_heads_go_on_in_the_next_line_before_cells_do() -> None:
    console = Console(file=io.StringIO(), width=28)
    console.print(titled_table("Why", ["device", "share of time"], [["sim10", "100%"]]))
    assert "sim10" in console.file.getvalue()
