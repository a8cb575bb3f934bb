"""Lets preflight pods pass at once, in tests that call `compute_changes` without a kubelet."""

from dataclasses import replace

from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.rollout.diff import compute_changes
from support.sample_objects import make_object
from support.simulated_cluster import SUCCEEDED


def compute_changes_after_preflight(record, ensemble, decision, existing, settings, now):
    changes = compute_changes(record, ensemble, decision, existing, settings, now)
    passed = {}
    for pod in changes.preflight.create:
        name = pod["metadata"]["name"]
        metadata = make_object("Pod", name)["metadata"] | pod["metadata"]
        passed[name] = parse_record(PODS, pod | {"metadata": metadata, "status": SUCCEEDED}).own
    if not passed:
        return changes
    return compute_changes(record, ensemble, decision, replace(existing, preflight_pods=passed), settings, now)
