"""`--help` groups the commands, and ambiguous names have an alias."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import typer

from ensemble_operator.api.schema import structural
from ensemble_runtime.config import Serving
from ensemblectl.cli.main import app

GROUP: Any = typer.main.get_command(app)


def test_every_command_is_in_a_group() -> None:
    assert not [name for name, command in GROUP.commands.items() if not isinstance(command.rich_help_panel, str)]


@pytest.mark.parametrize(
    ("command", "released", "alias"),
    [
        ("init a.onnx {} x=3", "--shape", "--row-shape"),
        ("export a.pth {} x=3", "--shape", "--row-shape"),
        ("partition a.onnx {} x=1,3", "--shape", "--batch-shape"),
        ("partition a.onnx {} 4", "--rows", "--batch-size"),
        ("init a.onnx {} 224", "--image", "--image-size"),
        ("score a.yaml --data rows.csv --out scores {} runtime:1", "--image", "--runtime-image"),
        ("export a.pth {} models", "--to", "--out"),
        ("predict a.yaml --data rows.csv {} scores.csv", "--save", "--out"),
        ("plan a.yaml {} json", "--output", "--output-format"),
        ("plan a.yaml {} 5", "--seconds", "--time-limit"),
        ("profile a.yaml {}", "--pairs", "--interference"),
    ],
)
def test_alias_means_the_same_as_the_released_option(command: str, released: str, alias: str) -> None:
    def parse(option: str) -> dict[str, Any]:
        name, *arguments = command.format(option).split()
        return GROUP.commands[name].make_context(name, arguments).params

    assert parse(alias) == parse(released)


def test_paragraphs_have_no_line_breaks_of_their_own() -> None:
    for name, command in GROUP.commands.items():
        description = command.help.partition("[bold]")[0]
        assert not any("\n" in paragraph for paragraph in description.strip().split("\n\n")), name


def test_long_lists_of_options_are_grouped() -> None:
    for name, command in GROUP.commands.items():
        panels = Counter(parameter.rich_help_panel for parameter in command.params if not parameter.hidden)
        assert max(panels.values()) <= 14, name


def test_hosting_auto_is_stored_as_the_default() -> None:
    assert Serving.model_validate({"hosting": "Auto"}).model_dump_json() == Serving().model_dump_json()
    assert structural(Serving)["properties"]["hosting"]["enum"] == ["PerCell", "PerDevice", "Isolated", "Auto"]
