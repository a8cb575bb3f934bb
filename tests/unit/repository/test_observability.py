"""Dashboards, alerts and docs refer only to metrics that exist."""

import json
import re
from pathlib import Path

import pytest
import yaml

from ensemble_operator.controller.metrics import Metrics

ROOT = Path(__file__).parents[3]
FILES = ROOT / "charts" / "ensembles" / "files"
METRIC = re.compile(r"\b(ensembles?[_:][a-z0-9_:]+[a-z])\b(?!\s*=(?!=))")


def list_operator_metrics() -> set[str]:
    families = [family for family in Metrics().registry.collect() if family.name.startswith("ensembles_")]
    return {family.name + ("_total" if family.type == "counter" else "") for family in families}


def list_runtime_metrics() -> set[str]:
    """Return the runtime metrics in the docs, which another test compares with the code."""
    return set(re.findall(r"`(ensemble_\w+)`", (ROOT / "docs" / "reference/metrics.md").read_text()))


def read_recording_rules() -> dict[str, str]:
    """Return the expressions by the name of their series."""
    groups = yaml.safe_load((FILES / "recording-rules.yaml").read_text())["groups"]
    return {rule["record"]: rule["expr"] for group in groups for rule in group["rules"]}


def list_known_metrics() -> set[str]:
    names = list_operator_metrics() | list_runtime_metrics() | set(read_recording_rules())
    return names | {f"{name}_{suffix}" for name in names if name.endswith("_seconds") for suffix in ("bucket", "count")}


def expressions() -> dict[str, str]:
    """Return every query, by its location."""
    alerts = yaml.safe_load((FILES / "alerts.yaml").read_text())
    found = {rule["alert"]: rule["expr"] for group in alerts["groups"] for rule in group["rules"]}
    found |= read_recording_rules()
    for path in sorted((FILES / "dashboards").glob("*.json")):
        board = json.loads(path.read_text())
        for panel in board["panels"]:
            found |= {f"{path.stem}/{panel['title']}/{t['refId']}": t["expr"] for t in panel["targets"]}
    return found


@pytest.mark.parametrize(("place", "expression"), sorted(expressions().items()))
def test_queries_use_existing_metrics(place: str, expression: str) -> None:
    asked = set(METRIC.findall(expression))
    assert asked, place
    assert asked <= list_known_metrics()


def test_autoscaler_uses_existing_metric() -> None:
    example = (ROOT / "examples" / "kubernetes" / "autoscaling.yaml").read_text()
    scaler = yaml.safe_load(example)
    names = {one["pods"]["metric"]["name"] for one in scaler["spec"]["metrics"]}
    assert names <= list_runtime_metrics() and names <= set(METRIC.findall(example.partition("apiVersion")[0]))


def test_every_metric_list_operator_metrics_is_explained() -> None:
    page = (ROOT / "docs" / "reference/metrics.md").read_text()
    assert list_operator_metrics() == set(re.findall(r"^\| `(ensembles_operator_\w+)`", page, flags=re.MULTILINE))


def test_every_recording_rule_is_explained() -> None:
    page = (ROOT / "docs" / "reference/metrics.md").read_text()
    assert set(read_recording_rules()) == set(re.findall(r"^\| `(\w+:[\w:]+)`", page, flags=re.MULTILINE))


def test_every_alert_has_a_remedy() -> None:
    page = (ROOT / "docs" / "reference/metrics.md").read_text()
    alerts = yaml.safe_load((FILES / "alerts.yaml").read_text())
    names = {rule["alert"] for group in alerts["groups"] for rule in group["rules"]}
    assert names == set(re.findall(r"^\| `(Ensemble\w+)` \|", page, flags=re.MULTILINE))


def test_metric_names_follow_prometheus_conventions() -> None:
    """Names use base units, and no gauge looks like a histogram count. Triton's names have a conforming twin."""
    names = list_operator_metrics() | list_runtime_metrics()
    of_triton = {name for name in names if re.search(r"_(us|ms|mib|percent)(_total)?$|(?<!_seconds)_count$", name)}
    asked = {re.sub("_us_total$", "_seconds_total", name).replace("_request_count", "_requests") for name in of_triton}
    assert len(of_triton) > 5 and asked.isdisjoint(of_triton) and asked <= names
