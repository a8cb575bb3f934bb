"""The README's manifest, output, picture and figures agree with their sources."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
import yaml

from support.doc_examples import ROOT, blocks

README = (ROOT / "README.md").read_text()
NUMBER = r"\d+(?:\.\d+)?"


def test_manifest_names_the_tensors_and_models_of_the_demo() -> None:
    (block,) = (block for block in blocks("yaml") if block.page == "README.md")
    shown = yaml.safe_load(block.text)["spec"]
    demo = yaml.safe_load((ROOT / "examples" / "digits" / "ensemble.yaml").read_text())["spec"]

    for field in ("inputs", "outputs", "combination"):
        assert shown[field] == demo[field]
    trained = {member["model"]["uri"].replace("file://./", "s3://models/") for member in demo["members"]}
    assert {member["model"]["uri"] for member in shown["members"]} <= trained


def test_example_is_that_of_the_guide() -> None:
    """The guide's scenario runs these commands for both pages."""
    guide = (ROOT / "docs/start/own-code.md").read_text().splitlines()
    commands = re.findall(r"^(?:ensemblectl (?:save|up)|curl) .+", README, re.MULTILINE)

    assert len(commands) == 3
    assert set(commands) <= set(guide)


def test_speed_figures_are_on_the_performance_page() -> None:
    page = (ROOT / "docs" / "design" / "performance.md").read_text()
    results = README.partition("\n## Results\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|[^|\n]+\|([^|\n]+\|[^|\n]+)\|$", results, re.MULTILINE)

    quoted = set(re.findall(rf"({NUMBER}) (?:times|ms|s)\b", " ".join(rows)))
    assert len(quoted) == 4
    assert quoted <= set(re.findall(NUMBER, page))


def read_svg_groups(file: Path) -> dict[str, list[str]]:
    """Return the texts of each group, by the group's ID."""
    groups = {}
    for group in ElementTree.parse(file).findall("{*}g"):
        groups[group.attrib["id"]] = [label.text or "" for label in group.findall("{*}text")]
    return groups


@pytest.mark.lengthy
def test_picture_shows_the_plan_of_its_example() -> None:
    (manifest,) = re.findall(r"`ensemblectl plan (\S+)`", README)
    command = [Path(sys.executable).with_name("ensemblectl"), "plan", manifest, "--output", "json"]
    plan = json.loads(subprocess.check_output(command, cwd=ROOT))
    picture = read_svg_groups(ROOT / "docs" / "images" / "allocation.svg")

    assert picture.pop("members") == plan["members"]
    (rates,) = picture.pop("rates")
    assert re.findall(NUMBER, rates) == [f"{plan['rate']:.0f}", f"{plan['baselineRate']:.0f}"]
    for device in plan["devices"]:
        cells = zip(device["batches"], device["shares"], strict=True)
        expected = [f"{batch_size} ({share:.0%})" if batch_size else "·" for batch_size, share in cells]
        assert picture.pop(device["name"])[1:] == expected
    assert not picture
