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


def test_example_is_that_of_the_first_tutorial() -> None:
    """The tutorial's scenario runs this code for both pages."""
    tutorial = (ROOT / "docs/start/first-ensemble.md").read_text()
    (code,) = re.findall(r"```python\n(.+?)```", tutorial, re.DOTALL)
    (request,) = re.findall(r"```console\n(curl .+?)```", tutorial, re.DOTALL)

    assert code in README
    assert request in README


def test_kubectl_output_has_the_columns_of_the_crd() -> None:
    (file,) = ROOT.glob("crds/*inferenceensembles*")
    (version,) = yaml.load(file.read_text(), yaml.CSafeLoader)["spec"]["versions"]
    columns = [column["name"].upper() for column in version["additionalPrinterColumns"] if "priority" not in column]

    (header,) = re.findall(r"^NAME .+", README, re.MULTILINE)
    assert header.split() == ["NAME", *columns]


def test_speed_figures_are_on_the_performance_page() -> None:
    page = (ROOT / "docs" / "design" / "performance.md").read_text()
    results = README.partition("\n## Results\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|[^|\n]+\|([^|\n]+\|[^|\n]+)\|$", results, re.MULTILINE)

    quoted = set(re.findall(rf"({NUMBER}) (?:times|ms|s)\b", " ".join(rows)))
    assert len(quoted) >= 8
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
