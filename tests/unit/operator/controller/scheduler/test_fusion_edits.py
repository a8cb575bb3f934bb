"""Replanning of a serving fused group after a member is edited or added."""

import hashlib
import json
import math
from collections import Counter

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_runtime.config import RuntimeConfig
from support.sample_objects import A100, IMAGES, cluster_state, ensemble, make_object, node, profile

EDITS = {"edited": "abCdef", "added first": "gabcdef", "added between": "abgcdef", "added last": "abcdefg"}
"""One letter per member. An uppercase letter has different weights."""


def digest(letter):
    return hashlib.sha256(letter.encode()).hexdigest()


def folds(letters, **spec):
    body = ensemble(**spec)
    (one,) = body["spec"]["members"]
    body["spec"]["members"] = [
        one | {"name": letter.lower(), "model": one["model"] | {"sha256": digest(letter)}} for letter in letters
    ]
    return body


def profiles(mib):
    for letter in "abcCdefg":
        for type_, seconds in ((A100, 1e-4), ("cpu-1", 1.0)):
            body = profile(type_, mib)
            body["metadata"] |= dict.fromkeys(("name", "uid"), digest(letter + type_)[:8])
            body["spec"] |= {"model": {"sha256": digest(letter)}, "architecture": "1" * 16}
            for point in body["spec"]["points"]:
                point |= {"seconds": seconds} | ({"furtherSeconds": seconds / 5} if type_ == A100 else {})
            yield body


def decide_on(*bodies):
    """Return the decision of a freshly started scheduler."""
    state = cluster_state(*bodies)
    return Scheduler(600 * 2**20, {})(state, math.inf).ensembles["n", "digits"]


def made(decision, body, kind):
    manifest = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, body).manifest())
    objects = build_replica_objects(
        manifest, body["metadata"]["uid"], 0, decision.placement.plans[0], decision.rollout.digests, IMAGES
    )
    return [one for one in objects if one["kind"] == kind]


def serving(decision, body):
    (pod,) = made(decision, body, "Pod")
    pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"]
    pod["spec"] |= {"nodeName": decision.placement.plans[0].devices[0].node}
    return pod | {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}


def cells(plan):
    """Count the cells by fused members and batch size, regardless of their GPU."""
    together = {name: fold for fold in plan.problem.folded for name in fold}
    found = {(device.name, frozenset(together.get(name, (name,))), size) for device, name, size in plan.cells}
    return Counter((members, size) for _, members, size in found)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "edit",
    [
        "added last",
        *(pytest.param(edit, marks=pytest.mark.slow) for edit in ("edited", "added first", "added between")),
    ],
)
@pytest.mark.parametrize("spare", [0, 2], ids=["in its place", "beside it"])
@pytest.mark.parametrize(
    ("gpus", "mib"), [(1, 1024), pytest.param(2, 9000, marks=pytest.mark.extended)], ids=["whole", "in two parts"]
)
@pytest.mark.rotate(4)
def test_member_edit_changes_at_most_one_cell(gpus, mib, spare, edit):
    there = [node("n0", gpus=gpus + spare), *profiles(mib)]
    there[0]["status"]["allocatable"] |= {"memory": "512Gi", "cpu": "64"}  # only the GPUs limit the placement
    old, new = (folds(letters, devices={"max": gpus}) for letters in ("abcdef", EDITS[edit]))
    before = decide_on(old, *there)
    after = decide_on(new, serving(before, old), *there)
    was, now = cells(before.placement.plans[0]), cells(after.placement.plans[0])
    assert was.total() == gpus
    assert Counter((members - {"g"}, size) for members, size in now.elements()) == was
    assert (now - was).total() == (edit != "edited")
    assert set(before.placement.plans[0].devices).isdisjoint(after.placement.plans[0].devices) == bool(spare)
    assert cells(decide_on(new, serving(after, new), *there).placement.plans[0]) == now


def test_group_spanning_nodes_is_fused_per_pod():
    body = folds("abcdef")
    decision = decide_on(body, node("n0"), node("n1"), *profiles(9000))
    texts = [one["data"]["config.json"] for one in made(decision, body, "ConfigMap")]
    head, shard = sorted(
        (RuntimeConfig.model_validate(json.loads(text)) for text in texts), key=lambda c: bool(c.shard)
    )
    assert head.folds == decision.placement.plans[0].problem.folded == (("a", "b", "c"), ("d", "e", "f"))
    assert shard.folds == (tuple(member.name for member in shard.members),)
