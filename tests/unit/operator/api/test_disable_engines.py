"""`spec.disableEngines`, the one setting that turns all fast paths off."""

from __future__ import annotations

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.fusion import can_be_fused
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.models.engines.registry import ENGINES
from support.sample_plans import DIGESTS, make_ensemble

PINNED = {name: {"sha256": digest} for name, digest in DIGESTS.items()}


def test_no_member_keeps_an_engine_or_a_partition() -> None:
    says = {"one": {"engines": {"pin": ["onnx.stream.cuda-graph"]}}, "two": {"partition": {"objective": "Latency"}}}

    spec = make_ensemble(models=PINNED, says=says, disableEngines=True).spec

    for member in spec.members:
        served = to_runtime_member(member, DIGESTS[member.name])
        assert not list(filter(served.allows_engine, ENGINES.list_names()))
        assert served.partition is None
    assert EnsembleSpec.model_validate_json(spec.model_dump_json(by_alias=True)) == spec


def test_members_are_profiled_again_unfused_and_in_new_pods() -> None:
    fast, plain = (make_ensemble(models=PINNED, disableEngines=disable).spec for disable in (False, True))

    assert can_be_fused(fast, fast.members[0], DeviceKind.GPU)
    assert not can_be_fused(plain, plain.members[0], DeviceKind.GPU)
    assert fast.members[0].digest != plain.members[0].digest
    assert hash_pod_revision(make_ensemble(models=PINNED).spec, DIGESTS) == hash_pod_revision(fast, DIGESTS)
    assert hash_pod_revision(fast, DIGESTS) != hash_pod_revision(plain, DIGESTS)


def test_unpinned_member_is_rejected() -> None:
    with pytest.raises(ManifestError, match=r"members\[2\].model.sha256.*disableEngines"):
        make_ensemble(models=PINNED | {"three": {}}, disableEngines=True)
