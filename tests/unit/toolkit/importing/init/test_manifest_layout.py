"""Generated manifests show each column's name beside its type and its examples, and mean the same to every parser."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from ruamel.yaml import YAML

from ensemble_operator.api.document import MAX_BYTES, documents
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.revision import hash_desired_spec
from ensemble_runtime.config import Datatype, ModelFormat, Precision, Predictions, Rule
from ensemblectl.cluster.push.cluster_manifest import format_documents
from ensemblectl.importing.init.manifest import MemberEntry, render_manifest, render_spec
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides
from ensemblectl.importing.init.tensors import EnsembleTensor
from ensemblectl.util.manifests.editor import set_precisions, set_verification, set_weights
from support.releases import RELEASE_4

STORED = Path(__file__).parents[3] / "stored" / RELEASE_4
MODEL = {"uri": "file://./a.onnx", "format": "ONNX"}


def render_table(names: list[str], types: list[str], examples: list[str], **others: object) -> str:
    fields = {"columns": tuple(names), "columnTypes": tuple(types), **others}
    table = EnsembleTensor("x", Datatype.BYTES, (len(names),), examples=tuple(examples), fields=fields)
    scores = EnsembleTensor("scores", Datatype.FP32, (2,))
    signature = EnsembleSignature((table,), (scores,), Predictions.PROBABILITIES, (MemberOverrides(),))
    member = MemberEntry("a", "file://./a.onnx", ModelFormat.ONNX, "a" * 64, MemberOverrides())
    return render_manifest("churn", signature, [member], Rule.MEAN)


def push(text: str) -> str:
    return format_documents([yaml.safe_load(text)])


def strip_lines(text: str) -> str:
    return "\n".join(line.strip() for line in text.splitlines())


def test_init_and_push_name_the_column_of_each_type_and_example() -> None:
    examples = ["Paris", "2024-01-15", "", "Rome", "", "no"]
    text = render_table(["city", "signed up", "y"], ["Category", "Date", "String"], examples)
    expected = """\
      columnTypes: [
        Category,  # city
        Date,      # "signed up"
        String]
      examples: [
        # city   "signed up"   "y"
          Paris, "2024-01-15", "",
          Rome,  "",           "no"]
"""
    assert expected in text
    assert strip_lines(expected) in strip_lines(push(text))


def test_columns_of_the_default_type_share_their_lines() -> None:
    types = ["String"] * 200
    types[70] = "Date"

    text = render_table([f"c{index}" for index in range(200)], types, [])

    assert sum("String" in line for line in text.splitlines()) < 20
    assert "Date,    # c70" in text
    assert load_manifest(text, folder="/").ensemble.spec.inputs[0].column_types == tuple(types)


def test_default_rule_is_shown() -> None:
    assert yaml.safe_load(render_table(["city"], ["String"], []))["spec"]["combination"] == {"rule": "Mean"}


def test_each_example_of_a_wide_table_is_below_its_name() -> None:
    names = [f"column_{index}" for index in range(32)]
    text = render_table(names, ["String"] * 32, [f"{name}_row_{row}" for row in range(3) for name in names])

    lines = text.splitlines()
    assert max(map(len, lines)) <= 120
    for name in names:
        for row in range(3):
            (index,) = (index for index, line in enumerate(lines) if f" {name}_row_{row}" in line)
            offset = lines[index].index(f"{name}_row_{row}")
            assert lines[index - 1][offset:].split()[0] == name


def test_examples_without_column_names_have_a_line_for_each_row() -> None:
    text = render_spec("a", {"inputs": [{"name": "x", "shape": [2], "examples": ["1", "2", "3", "4"]}]})

    assert '\n"1", "2",\n"3", "4"]' in strip_lines(text)


AWKWARD = st.sampled_from(["y", "no", "1e3", "007", "a # b", "a\nb: c", "a\u2028- b", "]", "größe", "x " * 100])
CELLS = st.text(min_size=1, max_size=8) | AWKWARD


@pytest.mark.lengthy
@settings(max_examples=25)
@given(st.lists(st.tuples(CELLS, CELLS, CELLS), min_size=1, max_size=6))
def test_any_names_and_examples_stay_text(columns: list[tuple[str, str, str]]) -> None:
    names, first_row, second_row = map(list, zip(*columns, strict=True))
    types = ["String"] * len(names)
    examples = first_row + second_row
    expected = {"name": "x", "datatype": "BYTES", "shape": [len(names)]}
    expected |= {"columns": names, "columnTypes": types, "examples": examples}

    text = render_table(names, types, examples)
    pushed = push(text)

    assert pushed.isascii()
    for written in (text, pushed):
        (document,) = documents(written)
        for parsed in (document.value, yaml.safe_load(written), YAML(typ="safe", pure=True).load(written)):
            assert parsed["spec"]["inputs"] == [expected]


@pytest.mark.lengthy
def test_comments_never_make_a_manifest_too_large_to_load() -> None:
    names = [f"{'x' * 200}{index}" for index in range(3000)]

    text = render_table(names, ["String"] * len(names), [])

    assert MAX_BYTES / 2 < len(text) < MAX_BYTES
    assert load_manifest(text, folder="/").ensemble.spec.inputs[0].columns == tuple(names)


def test_options_of_a_plugin_keep_their_types() -> None:
    options = {"mode": "Serve", "columns": ["a", "b"], "columnTypes": [1, 2], "examples": [0.5, True]}
    spec = {"transforms": [{"type": "Custom", "options": options}]}

    assert yaml.safe_load(push(render_spec("a", spec)))["spec"] == spec


def test_examples_stay_private_in_every_generated_manifest() -> None:
    text = render_table(["city", "plan"], ["String", "Category"], ["Paris", "basic"], publicExamples=False)
    imported = render_spec("churn", yaml.safe_load(text)["spec"])

    for written in (text, imported, push(text)):
        spec = load_manifest(written, folder="/").ensemble.spec
        assert spec.inputs[0].public_examples is False


def test_edits_keep_the_layout() -> None:
    text = render_table(["city", "plan"], ["String", "Category"], ["Paris", "basic"])

    edited = set_verification(set_weights(text, {"a": 2}, None, 100), "file://./samples.npz", "b" * 64)

    assert edited.startswith(text.partition("  members:")[0])
    assert load_manifest(edited, folder="/").ensemble.spec.members[0].weight == 2


@pytest.mark.parametrize("folder", ["autogluon", "nnunet", "photos"])
def test_released_spec_keeps_its_hash_when_it_is_written_again(folder: str) -> None:
    released = (STORED / folder / "ensemble.yaml").read_text()

    text = render_spec("again", yaml.safe_load(released)["spec"])

    old, new = (load_manifest(each, folder="/models").ensemble.spec for each in (released, text))
    assert new == old
    assert hash_desired_spec(new) == hash_desired_spec(old)
    assert "    rule: " in text or "{rule: " in text


@pytest.mark.parametrize(("weights", "expected"), [([1.0, 1], [None, None]), ([1, 3], [1, 3])])
def test_imported_spec_has_no_defaults_but_the_rule(weights: list[float], expected: list[float | None]) -> None:
    model = MODEL | {"allowPickle": False}
    members = [{"name": "a", "model": model, "precision": "FP32", "weight": weight} for weight in weights]
    spec = {"members": members, "combination": {"rule": "Mean"}, "serving": {"timeoutMs": 30_000, "drainMs": 1}}

    written: dict[str, Any] = yaml.safe_load(render_spec("a", spec))["spec"]

    assert [member.pop("weight", None) for member in written["members"]] == expected
    assert written == {
        "members": [{"name": "a", "model": MODEL}] * 2,
        "combination": {"rule": "Mean"},
        "serving": {"drainMs": 1},
    }


def test_return_to_the_default_precision_removes_the_field() -> None:
    text = render_table(["city"], ["String"], [])
    (member,) = load_manifest(text, folder="/").ensemble.spec.members
    halved = set_precisions(text, [member.model_copy(update={"precision": Precision.FP16})])

    assert "precision: FP16" in halved
    assert set_precisions(halved, [member]) == text
