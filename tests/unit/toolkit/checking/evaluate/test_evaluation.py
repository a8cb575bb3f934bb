"""`ensemblectl evaluate`: its reports, and manifest edits that preserve the user's formatting."""

from __future__ import annotations

import errno
import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Cascade
from ensemble_runtime.errors import DataError
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, evaluate_ensemble
from ensemblectl.checking.evaluate.manifest_updates import write_cascade, write_weights
from ensemblectl.checking.evaluate.rendering import (
    _conclusions,
    has_better_weights,
    parse_metric,
    render_evaluation_html,
)
from ensemblectl.util.manifests.editor import set_cascade, set_weights

MANIFEST = """\
# Ours, since spring.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: pair}
spec:
  inputs: [{name: x, datatype: FP32, shape: [4]}]
  outputs: [{name: y, datatype: FP32, shape: [3]}]
  members:
    - name: a  # the old one
      model: {uri: "https://nowhere/a", format: ONNX}
    - model: {uri: "https://nowhere/b", format: ONNX}
      weight: 2.5
      name: b
    - {name: c, model: {uri: "https://nowhere/c", format: ONNX}}
"""


def weights_of(text: str) -> tuple[dict[str, float], str]:
    (spec,) = (d["spec"] for d in yaml.safe_load_all(text) if d and d["kind"] == "InferenceEnsemble")
    return {m["name"]: m.get("weight", 1) for m in spec["members"]}, spec["combination"]["rule"]


def test_weight_edit_changes_only_weights_and_rule() -> None:
    text = set_weights(MANIFEST, {"a": 3, "b": 0, "c": 1}, "WeightedMean", 1200)
    assert weights_of(text) == ({"a": 3, "b": 0, "c": 1}, "WeightedMean")
    assert "- name: a  # the old one\n      weight: 3  # from 1,200 held-out rows\n" in text
    again = set_weights(text, {"a": 1, "b": 1, "c": 2}, "SoftVote", 99)
    assert weights_of(again) == ({"a": 1, "b": 1, "c": 2}, "SoftVote")
    assert "weight: 1  # from 99 held-out rows\n" in again and "1,200" not in again
    kept = [line for line in MANIFEST.splitlines() if "weight" not in line and "name: c" not in line]
    assert [line for line in again.splitlines() if line in kept] == kept


@given(
    st.booleans(),
    st.booleans(),
    st.sampled_from(["\n", "\r\n"]),
    st.sampled_from(["", "{}", "rule: Mean", "trim: 0.1"]),
)
def test_weights_are_written_in_any_yaml_style(flow: bool, indented: bool, newline: str, rule: str) -> None:
    document = yaml.safe_load(MANIFEST)
    if rule:
        document["spec"]["combination"] = yaml.safe_load(rule)
    text = yaml.safe_dump(document, default_flow_style=flow, indent=6 if indented else 2, sort_keys=False)
    written = set_weights(text.replace("\n", newline), {"a": 3, "b": 1, "c": 2}, "SoftVote", 50)
    assert weights_of(written) == ({"a": 3, "b": 1, "c": 2}, "SoftVote")
    assert written.count("\r\n") == (written.count("\n") if newline == "\r\n" else 0)


def test_weights_are_written_to_json_manifest() -> None:
    text = json.dumps(yaml.safe_load(MANIFEST), indent=2)
    written = set_weights(text, {"a": 3, "b": 1, "c": 2}, "SoftVote", 50)
    json.loads(written)
    assert weights_of(written) == ({"a": 3, "b": 1, "c": 2}, "SoftVote")


CASCADE = Cascade(agreement=0.99, stages=(("b",), ("a", "c")), thresholds=(0.625,))
OUTPUTS = [{"name": "y", "datatype": "FP32", "shape": [3]}]
UNDER_LOAD = {"agreement": 0.99, "underLoad": {"agreement": 0.95}}
TUNED = {"agreement": 0.99, "stages": [["b"], ["a", "c"]], "thresholds": [0.625], "thresholdsOf": "Margin"}
"""The tuned cascade in an evaluation report."""


@pytest.mark.lengthy
@given(
    st.booleans(),
    st.booleans(),
    st.sampled_from(["\n", "\r\n"]),
    st.sampled_from(
        ["", "{}", "rule: Mean", "{rule: Mean, cascade: {sameAnswer: Always}}", "cascade: {agreement: 0.9}"]
    ),
)
def test_cascade_is_written_in_any_yaml_style(flow: bool, indented: bool, newline: str, combination: str) -> None:
    document = yaml.safe_load(MANIFEST)
    if combination:
        document["spec"]["combination"] = yaml.safe_load(combination)
    text = yaml.safe_dump(document, default_flow_style=flow, indent=6 if indented else 2, sort_keys=False)
    written = set_cascade(text.replace("\n", newline), CASCADE, 1200)
    again = set_cascade(written, CASCADE.model_copy(update={"thresholds": (0.5,)}), 99)
    for changed, threshold, rows in ((written, 0.625, "1,200"), (again, 0.5, "99")):
        cascade = {"agreement": 0.99, "stages": [["b"], ["a", "c"]], "thresholds": [threshold]}
        spec = document["spec"]
        expected = spec | {"combination": spec.get("combination", {}) | {"cascade": cascade}}
        assert yaml.safe_load(changed) == document | {"spec": expected}
        assert changed.count("held-out rows") == 1 and f"# from {rows} held-out rows" in changed
        assert changed.count("\r\n") == (changed.count("\n") if newline == "\r\n" else 0)


def test_cascade_edit_keeps_comments_and_other_fields() -> None:
    text = MANIFEST + (
        "  combination: &ours\n"
        "    cascade:  # since May\n"
        "      # half a point is fine\n"
        "      agreement: 0.99  # asked by Anna\n"
        "      audit: 0.05\n"
        "      thresholdsOf: Entropy\n"
        "      stages:\n"
        "      - [c, b]\n"
        "      - [a]  # the big one\n"
        "    # the rule\n"
        "    rule: SoftVote\n"
    )
    asked = CASCADE.model_copy(update={"audit": 0.05})
    for newline in ("\n", "\r\n"):
        written = set_cascade(set_cascade(text.replace("\n", newline), asked, 1200), asked, 99)
        assert written.removeprefix(MANIFEST.replace("\n", newline)).split(newline) == [
            "  combination: &ours",
            "    cascade:  # since May, from 99 held-out rows",
            "      # half a point is fine",
            "      agreement: 0.99  # asked by Anna",
            "      audit: 0.05",
            "      thresholdsOf: Margin",
            "      stages: [[b], [a, c]]  # the big one",
            "      thresholds: [0.625]",
            "    # the rule",
            "    rule: SoftVote",
            "",
        ]


@pytest.mark.parametrize("value", ["", " ~", " null  # nothing yet", " {}"])
def test_empty_combination_is_filled_in(value: str) -> None:
    text = f"{MANIFEST}  combination:{value}\n"
    assert weights_of(set_weights(text, {"a": 3, "b": 0, "c": 1}, "SoftVote", 60))[1] == "SoftVote"
    assert "cascade" in yaml.safe_load(set_cascade(text, CASCADE, 1200))["spec"]["combination"]


def test_agreement_replaces_same_answer() -> None:
    text = MANIFEST + "  combination:\n    cascade:\n      sameAnswer: Always\n"
    written = yaml.safe_load(set_cascade(text, CASCADE, 1200))["spec"]["combination"]["cascade"]
    assert written == {"agreement": 0.99, "stages": [["b"], ["a", "c"]], "thresholds": [0.625]}


def test_cascade_is_written_to_flow_mapping_and_json() -> None:
    text = MANIFEST + "  combination: {rule: SoftVote, cascade: {agreement: 0.99}}\n"
    line = set_cascade(text, CASCADE, 1200).splitlines()[-1]
    cascade = "cascade: {agreement: 0.99, stages: [[b], [a, c]], thresholds: [0.625]}"
    assert line == f"  combination: {{rule: SoftVote, {cascade}}}  # from 1,200 held-out rows"
    as_json = json.dumps(yaml.safe_load(text), indent=2)
    assert json.loads(set_cascade(as_json, CASCADE, 5))["spec"]["combination"]["cascade"]["thresholds"] == [0.625]


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"outputs": [*OUTPUTS, {"name": "label", "datatype": "BYTES", "shape": []}]}, "remove 'label' from `outputs`"),
        ({"combination": {"predictions": "Values"}}, "expected one output"),
        ({"combination": {"cascade": UNDER_LOAD}}, r"got 0.9, expected more than underLoad.agreement, 0.95"),
    ],
)
def test_invalid_agreement_is_rejected_before_reading_data(changes: dict[str, Any], cause: str, tmp_path: Path) -> None:
    manifest = yaml.safe_load(MANIFEST)
    (tmp_path / "m.yaml").write_text(yaml.safe_dump(manifest | {"spec": manifest["spec"] | changes}))
    with pytest.raises(DataError, match=cause):
        evaluate_ensemble(tmp_path / "m.yaml", EvaluateOptions(tmp_path / "none.csv", agreement=0.9))


def test_cascade_is_not_written_with_too_few_rows_or_members(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(MANIFEST)
    with pytest.raises(DataError, match=r"500 rows are too few .* at least 798"):
        write_cascade(file, report(wanted={"agreement": 0.995, "rowsNeeded": 798}), CASCADE)
    with pytest.raises(DataError, match="two or more members"):
        write_cascade(file, report(), CASCADE)
    assert file.read_text() == MANIFEST


def test_thresholds_of_is_written_and_updated(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(MANIFEST)
    whole = {"agreement": 0.99, "stages": [["b"], ["a", "c"]], "reached": [1, 0.2], "thresholds": [0.625]}
    for certainty, written in (("Entropy", {"thresholdsOf": "Entropy"}), ("Margin", {"thresholdsOf": "Margin"})):
        wanted = TUNED | {"reached": [1.0, 0.2], "thresholdsOf": certainty}
        write_cascade(file, report(wanted=wanted), CASCADE)
        assert yaml.safe_load(file.read_text())["spec"]["combination"]["cascade"] == whole | written


def test_weights_are_written_before_cascade_has_thresholds(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(MANIFEST + "  combination: {rule: SoftVote, cascade: {agreement: 0.99}}\n")
    write_weights(file, report())
    write_cascade(file, report(wanted=TUNED | {"reached": [1.0, 0.2]}), CASCADE)
    written = load_manifest(file.read_text(), folder=str(tmp_path)).ensemble.spec
    assert [member.weight for member in written.members] == [2, 1, 1]
    assert written.combination.cascade is not None and written.combination.cascade.thresholds == (0.625,)


def test_aliased_weights_raise_and_leave_file_unchanged(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    text = MANIFEST.replace("weight: 2.5", "weight: &w 2.5").replace("{name: c,", "{name: c, weight: *w,")
    file.write_text(text)
    weights = {"rule": "SoftVote", "members": {"a": 4, "b": 2, "c": 2}, "score": 0.95, "withinChance": False}
    with pytest.raises(DataError, match="by hand: a 2, b 1, c 1"):
        write_weights(file, report(weights=weights))
    assert file.read_text() == text


def report(**changes: Any) -> dict[str, Any]:
    """Return an evaluation report in which member b adds nothing."""
    whole = {"score": 0.9, "secondsPerRow": 3e-3, "calibrationError": 0.1, "calibration": [[0.9, 0.8, 1.0]]}
    member = {"score": 0.88, "secondsPerRow": 1e-3, "without": {"score": 0.91, "withinChance": True}}
    return {
        "output": "y",
        "rows": 500,
        "labelled": True,
        "measure": "accuracy",
        "ensemble": whole,
        "members": [{"name": "a"} | member, {"name": "<b>"} | member],
        "disagreement": {"rows": 0.1, "pairs": [[0.0, 0.1], [0.1, 0.0]]},
        "cascade": {"membersPerRow": 1.4, "secondsPerRow": 1.5e-3},
        "frontier": [{"members": ["a"], "secondsPerRow": 1e-3, "score": 0.89, "withinChance": True}],
        "weights": {"rule": "SoftVote", "members": {"a": 4, "b": 2}, "score": 0.95, "withinChance": False},
    } | changes


def test_conclusions_summarize_the_evaluation() -> None:
    text = " ".join(_conclusions(report()))
    assert all(term in text for term in ("90.0%", "only a saves 67%", "1.4 of 2", "50%", "a 4, b 2", "95.0%"))
    wanted = TUNED | {"stages": [["b"], ["a"]], "membersPerRow": 1.2}
    kept, plain = (" ".join(_conclusions(report(wanted=wanted | {"keepsAccuracy": keeps}))) for keeps in (True, False))
    assert "loss of accuracy" in kept and "loss of accuracy" not in plain
    assert "1.2 of 2 members" in plain and "b, then a" in plain


def test_metric_names_are_parsed_leniently() -> None:
    assert [parse_metric(x) for x in ("AUC", "log-loss", "mae")] == ["auc", "logLoss", "meanAbsoluteError"]
    with pytest.raises(DataError, match="--metric"):
        parse_metric("r2")


def test_weights_are_not_written_if_the_outputs_own_rule_ignores_them(tmp_path: Path) -> None:
    (file := tmp_path / "m.yaml").write_text(text := MANIFEST.replace("shape: [3]", "shape: [3], rule: Mean"))
    with pytest.raises(DataError, match="rule: SoftVote"):
        write_weights(file, report())
    assert file.read_text() == text


@pytest.mark.parametrize(("score", "chance", "measure"), [(0.95, True, "accuracy"), (0.8, False, "accuracy")])
def test_insignificant_weights_are_not_written(
    score: float, chance: bool, measure: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    weights = {"rule": "SoftVote", "members": {"a": 1, "b": 2}, "score": score, "withinChance": chance}
    evaluated = report(weights=weights, measure=measure)
    assert not has_better_weights(evaluated)
    (tmp_path / "m.yaml").write_text(MANIFEST)
    write_weights(tmp_path / "m.yaml", evaluated)
    assert (tmp_path / "m.yaml").read_text() == MANIFEST and "unchanged" in capsys.readouterr().err


def test_weights_are_reduced_and_file_keeps_encoding_and_mode(tmp_path: Path) -> None:
    file = tmp_path / "m.yaml"
    file.write_text(MANIFEST, encoding="utf-16")
    file.chmod(0o640)
    write_weights(file, report())
    assert weights_of(file.read_text(encoding="utf-16")) == ({"a": 2, "b": 1, "c": 1}, "SoftVote")
    assert file.stat().st_mode & 0o777 == 0o640 and [p.name for p in tmp_path.iterdir()] == ["m.yaml"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_edit_keeps_bom_quotes_and_other_documents(tmp_path: Path, encoding: str) -> None:
    before = (
        "\ufeff# Shared with the vision team.\n---\n"
        + MANIFEST
        + "  combination:\n       rule:  'Mean'  # why\n---\n# end"
    )
    file = tmp_path / "m.yaml"
    file.write_bytes(before.replace("\n", "\r\n").encode(encoding))
    write_weights(file, report(weights=report()["weights"] | {"members": {"b": 7, "c": 1}}))
    after = before.replace("2.5", "7  # from 500 held-out rows").replace("'Mean'", "'SoftVote'")
    after = after.replace("name: c,", "name: c, weight: 1,")
    assert file.read_bytes() == after.replace("\n", "\r\n").encode(encoding)


def test_member_names_that_resemble_other_types_are_quoted() -> None:
    text = set_cascade(MANIFEST, CASCADE.model_copy(update={"stages": (("no",), ("1", "on"))}), 1200)
    assert yaml.safe_load(text)["spec"]["combination"]["cascade"]["stages"] == [["no"], ["1", "on"]]


def test_failed_write_leaves_manifest_and_folder_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(path: Path, content: bytes) -> None:
        path.write_text("truncated")
        raise OSError(errno.ENOSPC, "No space left on device")

    file = tmp_path / "m.yaml"
    file.write_text(MANIFEST)
    monkeypatch.setattr(Path, "write_bytes", fill_disk)
    with pytest.raises(DataError, match="No space left"):
        write_weights(file, report())
    assert file.read_text() == MANIFEST and list(tmp_path.iterdir()) == [file]


def test_evaluation_html_leads_with_the_result_and_is_self_contained() -> None:
    cascades = [TUNED | {"secondsPerRow": 1e-3, "membersPerRow": 1.2, "score": 0.9, "withinChance": True}]
    html = render_evaluation_html("<script>alert(1)</script>", report(cascades=cascades))
    assert "<script" not in html and "&lt;b&gt;" in html and "<b>" not in html and "http" not in html
    assert "90.0%" in html.partition("</h1>")[2].partition("</p>")[0]
    charts = "".join(part.partition("</svg>")[0] for part in html.split("<svg")[1:])
    assert all(label in charts for label in ("Accuracy (%)", "Device time (%", "Confidence (%)", ">cascades<"))
    assert render_evaluation_html(
        "plain", report(frontier=[], weights=None) | {"ensemble": {"score": 0.9, "secondsPerRow": 0}}
    )
