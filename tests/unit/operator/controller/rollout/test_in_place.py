"""In-place updates: the reconciler and the scheduler against an in-memory API server and simulated runtimes."""

from __future__ import annotations

import asyncio
import copy
import json
import random
from datetime import UTC, datetime, timedelta

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.status import COMMAND_ANNOTATION, EnsembleStatus
from ensemble_operator.controller import reconciler
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import (
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    PROFILES,
    REVISIONS,
    SERVICES,
)
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.transform_profiling import make_transform_pod_name
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_runtime.config.rollouts.analysis import AnalysisSums, Share
from ensemble_runtime.config.rollouts.updates import Update, UpdatePhase, UpdateState
from support.memory_cluster import Body, Cluster, InProcessScheduler
from support.sample_objects import A100, ensemble, node, profile
from support.simulated_cluster import SUCCEEDED

OLD, NEW, THIRD = "a" * 64, "b" * 64, "c" * 64
ANALYSIS = {"analysis": {"minRows": 1000, "minAgreement": 0.9, "timeoutSeconds": 600}}
SOURCES = dict.fromkeys((ENSEMBLES, NODES, PODS, PROFILES, REVISIONS, SERVICES, CONFIG_MAPS), "")
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def make_profile(digest: str, memory_mib: int = 1024, type_: str = A100) -> Body:
    body = profile(type_, memory_mib)
    body["metadata"] |= {"name": f"{digest[0]}-{type_.lower()}", "uid": f"profile-{digest[0]}"}
    body["spec"]["model"]["sha256"] = digest
    return body


class Bed(Cluster):
    """An ensemble of the members a and b that holds every GPU, unless `spare` is set."""

    def __init__(self, *, replicas: int = 1, spare: int = 0, memory_mib: int = 1024, cpu: bool = False, **spec: object):
        devices = {"kinds": ["CPU" if cpu else "GPU"], "max": 1}
        body = ensemble("digits", "ab", devices=devices, replicas=replicas, **spec)
        nodes = [node(f"n{i}", gpus=0 if cpu else 1) for i in range(replicas + spare)]
        for one in nodes:
            del one["metadata"]["namespace"]
        super().__init__(json.loads(json.dumps(body)), *nodes, make_profile(OLD, memory_mib, "cpu-1" if cpu else A100))
        self.rows, self.agreement, self.failure = 0, 1.0, ""
        self.is_reachable, self.is_loading_done, self.is_late = True, True, False
        self.served: set[str] = set()
        """The digests of member a that any pod was told to serve."""
        self.events: list[tuple[str, str, str]] = []
        self.restart_operator()
        self.settle()
        self.first_pods = self.pod_uids()

    async def apply(self, body: Body, **options: object) -> Body:
        if options.get("dry_run"):
            return body
        kind, meta = body["kind"], body["metadata"]
        before = self.objects.get((kind, meta["name"]), {}).get("metadata")
        if kind == "Event":
            self.events.append((body["type"], body["reason"], body["message"]))
        if "manager" in options:
            meta = before | {"annotations": before["annotations"] | meta["annotations"]}
        created = {"uid": f"uid-{self.version}", "creationTimestamp": datetime.now(UTC).isoformat()}
        return self.store(body | {"metadata": meta | {key: (before or created)[key] for key in created}})

    async def apply_status(self, body: Body) -> Body:
        EnsembleStatus.model_validate(body["status"], extra="forbid")
        return self.store(self.ensemble | {"status": body["status"]})

    @property
    def ensemble(self) -> Body:
        return self.objects["InferenceEnsemble", "digits"]

    @property
    def rollout(self) -> Body:
        return self.ensemble["status"]["rollout"]

    def condition(self, kind: str) -> tuple[str, str]:
        found = (c for c in self.ensemble["status"]["conditions"] if c["type"] == kind)
        return next(((c["status"], c["reason"]) for c in found), ("", ""))

    def pods(self, component: str = labels.SERVING) -> list[Body]:
        found = (body for (kind, _), body in sorted(self.objects.items()) if kind == "Pod")
        return [pod for pod in found if pod["metadata"]["labels"][labels.COMPONENT] == component]

    def pod_uids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods()}

    def updates(self) -> list[Update]:
        return [Update.parse(pod["metadata"]["annotations"][labels.UPDATE].encode()) for pod in self.pods()]

    def edit(self, digest: str | None = None, member: Body | None = None, model: Body | None = None, **spec: object):
        """Change member a, its model or the spec."""
        body = copy.deepcopy(self.ensemble)
        body["spec"]["members"][0] |= member or {}
        body["spec"]["members"][0]["model"] |= ({"sha256": digest} if digest else {}) | (model or {})
        body["spec"] |= spec
        body["metadata"]["generation"] += 1
        self.store(body)

    def command(self, verb: str) -> None:
        annotations = {COMMAND_ANNOTATION: f"{verb}:{self.rollout['id']}"}
        self.store(self.ensemble | {"metadata": self.ensemble["metadata"] | {"annotations": annotations}})

    def restart_operator(self) -> None:
        settings = Settings(runtime_image_onnx="onnx", runtime_image_full="full")
        self.planner = InProcessScheduler()
        self.operator = reconciler.Reconciler(settings, self, ObjectCache(), self.planner, Metrics(), SOURCES)

    def report(self, update: Update) -> PodReport:
        if not self.is_reachable:
            return PodReport(is_silent=True)
        state = UpdateState(current=update.current.id)
        if update.candidate is not None:
            phase = UpdatePhase.READY if self.is_loading_done else UpdatePhase.LOADING
            sums = AnalysisSums(rows=Share(total=self.rows, passed=int(self.rows * self.agreement)))
            state = UpdateState(
                current=update.current.id,
                candidate=update.candidate.id,
                phase=UpdatePhase.FAILED if self.failure else phase,
                reason=self.failure,
                needs_restart=self.failure == "out of memory",
                analysis=sums if update.analysis else None,
            )
        versions = update.current.id, update.candidate.id if update.candidate else ""
        return PodReport(state, late_for=versions if self.is_late else None)

    def cycle(self) -> None:
        """Run one cycle, start its pods, and poll those that the operator waits for."""

        async def run() -> None:
            await self.operator.list_all()
            await self.operator.cycle()

        asyncio.run(run())
        for pod in self.pods(labels.PREFLIGHT):
            if "status" not in pod:
                self.store(pod | {"status": SUCCEEDED})
        for pod in self.pods():
            if "status" not in pod:
                home = labels.parse_devices(pod["metadata"]["annotations"], "n0")[0].node  # an unpinned pod runs on n0
                self.store(pod | {"spec": pod["spec"] | {"nodeName": home}, "status": READY})
        pods = {pod["metadata"]["uid"]: pod["metadata"]["annotations"].get(labels.UPDATE) for pod in self.pods()}
        updates = {uid: Update.parse(text.encode()) for uid, text in pods.items() if text}
        self.served |= {update.current.members["a"].sha256 for update in updates.values()}
        polled = [pod.uid for pod, _ in self.operator.list_updating_pods() if pod.uid in updates]
        self.operator.update_reports({uid: self.report(updates[uid]) for uid in polled})

    def settle(self) -> None:
        """Run cycles until they write nothing."""
        quiet = 0
        for _ in range(30):
            before = self.version, len(self.objects)
            self.cycle()
            quiet = quiet + 1 if (self.version, len(self.objects)) == before else 0
            if quiet == 2:
                return
        raise AssertionError("the operator keeps writing")

    def assert_in_place(self, digest: str = OLD) -> None:
        assert self.pod_uids() == self.first_pods
        found = {(u.current.id, u.current.members["a"].sha256, u.candidate) for u in self.updates()}
        assert found == {(self.rollout["version"], digest, None)}

    def assert_replaced(self, words: str) -> None:
        assert self.pod_uids() and not self.pod_uids() & self.first_pods
        assert self.rollout["method"] != "InPlace" and words in self.rollout["message"]
        assert self.rollout["phase"] == "Complete" and self.condition("UpToDate")[0] == "True"


@pytest.mark.parametrize(
    "change",
    [
        {"member": {"weight": 3.0}},
        {"member": {"shadow": True}},
        {"serving": {"timeoutMs": 900, "quorum": {"minMembers": 1, "deadlineMs": 50}}},
    ],
)
def test_settings_reach_the_pods_in_two_cycles_without_analysis(change):
    bed = Bed(replicas=2, rollout=ANALYSIS)
    before = bed.updates()[0].current
    bed.edit(**change)
    bed.cycle()
    assert bed.condition("Reconciling") == ("True", "UpdatingInPlace")
    bed.cycle()
    assert all(update.current.model_copy(update={"id": before.id}) != before for update in bed.updates())
    bed.settle()
    bed.assert_in_place()
    assert bed.rollout["version"] != before.id
    assert (bed.rollout["method"], bed.rollout["phase"], bed.condition("UpToDate")[0]) == (
        "InPlace",
        "Complete",
        "True",
    )


@pytest.mark.parametrize("cpu", [False, True])
def test_fused_member_becomes_a_shadow_and_returns(cpu, monkeypatch):
    def make_fusable(*arguments, make=make_profile):
        body = make(*arguments)
        points = [point | {"seconds": 1e-4, "furtherSeconds": 1e-6} for point in body["spec"]["points"]]
        return body | {"spec": body["spec"] | {"architecture": "0" * 16, "points": points}}

    monkeypatch.setitem(globals(), "make_profile", make_fusable)
    bed = Bed(cpu=cpu, memory_mib=64)
    configs = [text for (kind, _), body in bed.objects.items() if kind == "ConfigMap" for text in body["data"].values()]
    assert any(json.loads(text).get("folds") for text in configs)
    for shadow in (True, False):
        bed.edit(member={"shadow": shadow})
        bed.settle()
        bed.assert_in_place()
        assert bed.updates()[0].current.members["a"].shadow is shadow


@pytest.mark.parametrize(("values", "is_in_place"), [(10, True), (2**20, False)], ids=["small", "large"])
def test_gpu_group_with_large_outputs_is_not_loaded_in_place(values, is_in_place, monkeypatch):
    def make_fusable(*arguments, make=make_profile):
        body = make(*arguments)
        points = [{"batchSize": 1, "seconds": 0.03, "furtherSeconds": 0.03, "memoryMib": 64}]
        return body | {"spec": body["spec"] | {"architecture": "0" * 16, "points": points}}

    monkeypatch.setitem(globals(), "make_profile", make_fusable)
    outputs = [{"name": "y", "datatype": "FP32", "shape": [values], "kind": "Regression"}]
    bed = Bed(spare=1, outputs=outputs, combination={"rule": "Mean"})
    bed.store(make_profile(NEW))
    bed.edit(NEW)
    bed.settle()
    assert (bed.pod_uids() == bed.first_pods) is is_in_place


def test_new_pod_joins_the_revision_with_the_current_settings():
    bed = Bed(spare=1)
    bed.edit(member={"weight": 3.0})
    bed.settle()
    bed.restart_operator()
    bed.edit(replicas=2)
    bed.settle()
    assert bed.first_pods < bed.pod_uids()
    assert [update.current.members["a"].weight for update in bed.updates()] == [3.0, 3.0]
    selector = bed.objects["Service", "digits"]["spec"]["selector"]
    assert all(selector.items() <= pod["metadata"]["labels"].items() for pod in bed.pods())


@pytest.mark.parametrize("cpu", [False, True])
def test_member_is_replaced_by_a_guess_and_serves_only_once_loaded(cpu):
    bed = Bed(cpu=cpu, memory_mib=256)
    if cpu:
        bed.objects["Node", "n0"]["spec"] = {"unschedulable": True}
        bed.store(bed.objects["Node", "n0"])
    bed.is_loading_done = False
    for digest in (NEW, THIRD):
        bed.edit(digest)
        bed.settle()
        assert bed.rollout["phase"] == "Loading" and digest not in bed.served
        bed.is_loading_done = True
        bed.settle()
        bed.restart_operator()
        bed.settle()
        bed.assert_in_place(digest)
        assert "guess" in bed.rollout["message"] and bed.rollout["estimatedMembers"] == ["a"]
        assert bed.condition("UpToDate")[0] == "True" and "reason" not in bed.ensemble["status"]
        bed.is_loading_done = False


def test_candidate_is_profiled_first_if_a_device_is_free():
    bed = Bed(spare=1, rollout={"replan": "Never"})
    bed.edit(NEW)
    bed.settle()
    assert bed.rollout["phase"] == "Profiling" and bed.updates()[0].candidate is None
    (pod,) = bed.pods(labels.PROFILER)
    assert NEW in json.dumps(bed.objects["ConfigMap", pod["metadata"]["name"]])
    bed.store(make_profile(NEW))
    bed.settle()
    bed.assert_in_place(NEW)
    assert "guess" not in bed.rollout["message"] and "estimatedMembers" not in bed.rollout


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"digest": NEW, "model": {"secretName": "store"}}, "needs Secret store"),
        ({"digest": NEW, "model": {"uri": "pvc://models/a.onnx"}}, "claim models"),
        ({"digest": THIRD}, "needs 39000 MiB"),
        ({"model": {"uri": "https://elsewhere/a.onnx"}}, "has moved"),
        ({"member": {"weight": 2.0}, "combination": {"rule": "WeightedMean"}}, "spec.combination"),
        ({"member": {"weight": 2.0}, "rollout": {"inPlace": False}}, "rollout.inPlace"),
        ({"member": {"weight": 2.0}, "rollout": {"strategy": "Recreate"}}, "Recreate"),
    ],
)
def test_other_changes_replace_the_pods_and_say_why(change, words):
    bed = Bed()
    bed.store(make_profile(NEW))
    bed.store(make_profile(THIRD, 39000))
    bed.edit(**change)
    bed.settle()
    bed.assert_replaced(words)


@pytest.mark.parametrize("rollout", [{}, {"inPlace": True}])
def test_large_member_on_cpu_needs_reserved_memory(rollout):
    bed = Bed(cpu=True, memory_mib=1024, rollout=rollout)
    bed.store(make_profile(NEW, 1100, "cpu-1"))
    bed.edit(NEW)
    bed.settle()
    if rollout:
        bed.assert_in_place(NEW)
    else:
        bed.assert_replaced("has 256 MiB free; pods that start with rollout.inPlace: true")


def test_custom_code_is_not_offered_as_a_candidate():
    bed = Bed(rollout=ANALYSIS)
    bed.edit(NEW, model={"format": "Python", "className": "Model", "allowCode": True})
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.condition("Accepted") == ("False", "CustomCodeNotAllowed")


def test_pods_without_an_update_annotation_are_kept_until_a_change_replaces_them():
    bed = Bed()
    for body in bed.pods():
        for key in (labels.UPDATE, labels.VERSION, labels.CANDIDATE, labels.MODEL_BYTES):
            del body["metadata"]["annotations"][key]
    bed.restart_operator()
    bed.settle()
    assert bed.pod_uids() == bed.first_pods and labels.UPDATE not in bed.pods()[0]["metadata"]["annotations"]
    bed.edit(member={"weight": 2.0})
    bed.settle()
    bed.assert_replaced("without support")


@pytest.mark.parametrize("change", [{"member": {"weight": 2.0}}, {"digest": NEW}])
def test_silent_pod_is_replaced(change):
    bed = Bed()
    bed.store(make_profile(NEW))
    bed.is_reachable = False
    bed.edit(**change)
    bed.settle()
    bed.assert_replaced("does not report")


def test_rolling_back_to_the_version_that_pods_started_with_replaces_them():
    bed = Bed()
    bed.edit(member={"weight": 2.0})
    bed.settle()
    bed.edit(member={"weight": 1.0}, rollout={"inPlace": False})
    bed.settle()
    bed.assert_replaced("rollout.inPlace")


def test_lost_history_restarts_nothing():
    bed = Bed()
    bed.edit(member={"weight": 2.0})
    bed.settle()
    bed.objects = {key: body for key, body in bed.objects.items() if key[0] != "ControllerRevision"}
    bed.restart_operator()
    bed.settle()
    bed.assert_in_place()


def test_failed_load_is_rolled_back():
    bed = Bed()
    bed.failure = "digest mismatch"
    bed.edit(NEW)
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.condition("Stalled") == ("True", "RolledBack")
    assert any(event[:2] == ("Warning", "RolledBack") and "digest mismatch" in event[2] for event in bed.events)


def test_pod_that_lacks_memory_despite_the_plan_is_replaced():
    bed = Bed()
    bed.store(make_profile(NEW))
    bed.failure = "out of memory"
    bed.edit(NEW)
    bed.settle()
    bed.assert_replaced("out of memory")


def test_load_that_misses_the_deadline_is_rolled_back():
    bed = Bed()
    bed.is_loading_done, bed.is_late = False, True
    bed.edit(NEW)
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.rollout["phase"] == "RolledBack"


def test_candidate_that_gets_its_pod_killed_is_rolled_back():
    bed = Bed(rollout=ANALYSIS)
    bed.edit(NEW)
    bed.settle()
    killed = {"name": "runtime", "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}
    bed.store(bed.pods()[0] | {"status": {"phase": "Running", "containerStatuses": [killed]}})
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.rollout["phase"] == "RolledBack"


def test_analysis_pools_the_pods_and_promotes():
    bed = Bed(replicas=2, rollout=ANALYSIS)
    bed.rows = 499
    bed.edit(NEW)
    bed.settle()
    assert bed.condition("Reconciling") == ("True", "Analyzing") and bed.served == {OLD}
    assert bed.rollout["analysis"]["rows"] == 998
    bed.rows = 500
    bed.settle()
    bed.assert_in_place(NEW)
    assert bed.rollout["analysis"]["outcome"] == "Passed" and bed.condition("UpToDate")[0] == "True"
    assert any(event[:2] == ("Normal", "Promoted") and "1,000 rows" in event[2] for event in bed.events)


def test_failed_analysis_is_rolled_back_and_can_be_overruled_once():
    bed = Bed(rollout=ANALYSIS)
    bed.rows, bed.agreement = 1000, 0.5
    for digest in (NEW, THIRD):
        bed.served.clear()
        bed.edit(digest)
        bed.settle()
        bed.assert_in_place(OLD)
        assert bed.served == {OLD} and bed.condition("Stalled") == ("True", "RolledBack")
        assert (bed.rollout["phase"], bed.rollout["analysis"]["agreement"]) == ("RolledBack", 0.5)
        assert any(event[:2] == ("Warning", "RolledBack") and "50.00%" in event[2] for event in bed.events)
        bed.command("promote")
        bed.settle()
        bed.assert_in_place(digest)
        bed.edit(OLD)
        bed.settle()


def test_analysis_without_traffic_is_rolled_back_at_its_timeout(monkeypatch):
    bed = Bed(rollout=ANALYSIS)
    bed.edit(NEW)
    bed.settle()
    assert bed.rollout["analysis"]["reason"] == "TooFewRows"

    class Later(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(seconds=601)

    monkeypatch.setattr(reconciler, "datetime", Later)
    bed.restart_operator()
    bed.cycle()
    assert bed.rollout["phase"] == "Analyzing", "the sums have not been read yet"
    bed.settle()
    assert bed.rollout["analysis"]["reason"] == "AnalysisTimeout" and bed.served == {OLD}


def test_abort_withdraws_the_candidate_until_the_spec_changes():
    bed = Bed(rollout=ANALYSIS)
    bed.edit(NEW)
    bed.settle()
    bed.command("abort")
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.rollout["phase"] == "RolledBack"
    bed.edit(priority=1)
    bed.settle()
    assert bed.rollout["phase"] == "Analyzing"


def test_abort_rolls_back_a_rolling_update():
    bed = Bed(rollout={"maxUnavailable": 0})
    bed.edit(restartedAt="1")
    bed.settle()
    bed.command("abort")
    bed.settle()
    assert bed.rollout["phase"] == "RolledBack" and bed.pod_uids() == bed.first_pods


def test_member_that_cannot_be_analyzed_is_held_until_promoted():
    bed = Bed(rollout=ANALYSIS)
    bed.store(make_profile(NEW))
    bed.edit(NEW, model={"secretName": "store"})
    bed.settle()
    bed.assert_in_place(OLD)
    assert bed.condition("Reconciling") == ("True", "AwaitingPromotion")
    bed.command("promote")
    bed.settle()
    bed.assert_replaced("needs Secret")


def serve_private_model(**spec: object) -> Bed:
    bed = Bed(**spec)
    bed.store(make_profile(NEW))
    bed.edit(model={"secretName": "store"})
    bed.settle()
    bed.first_pods = bed.pod_uids()
    return bed


def test_private_model_is_analyzed_and_replaced_in_place():
    bed = serve_private_model(rollout=ANALYSIS)
    bed.rows = 5000
    bed.edit(NEW)
    bed.settle()
    bed.assert_in_place(NEW)
    assert bed.rollout["analysis"]["outcome"] == "Passed"


@pytest.mark.parametrize(
    ("rollout", "secret", "words"),
    [({}, "other", "needs Secret other"), ({}, None, "no longer uses"), ({"inPlace": False}, "store", "no sidecar")],
)
def test_model_without_a_matching_sidecar_replaces_the_pods(rollout, secret, words):
    bed = serve_private_model(rollout=rollout)
    bed.edit(NEW, model={"secretName": secret}, rollout={})
    bed.settle()
    bed.assert_replaced(words)


@pytest.mark.parametrize("secret", ["keys", None])
def test_private_samples_change_in_place_if_the_pods_have_their_secret(secret):
    bed = Bed(verification={"uri": "s3://b/old.npz", "sha256": OLD, "secretName": secret})
    bed.edit(verification={"uri": "s3://b/new.npz", "sha256": NEW, "secretName": "keys"})
    bed.settle()
    if secret:
        bed.assert_in_place(OLD)
    else:
        bed.assert_replaced("Secret keys")


def test_invalid_edit_withdraws_the_candidate():
    bed = Bed(rollout=ANALYSIS)
    bed.edit(NEW)
    bed.settle()
    bed.edit(member={"weight": -1})
    bed.settle()
    bed.assert_in_place(OLD)


@pytest.mark.parametrize("seed", range(6))
def test_restarts_and_lost_pods_in_any_phase_end_consistent(seed):
    chance, passes = random.Random(seed), seed % 2 == 0
    bed = Bed(replicas=2, rollout=ANALYSIS)
    bed.rows, bed.agreement = 1000, 1.0 if passes else 0.3
    bed.edit(NEW, member={"weight": 2.0})
    deleted = 0
    for _ in range(12):
        bed.cycle()
        if chance.random() < 0.4:
            bed.restart_operator()
        if chance.random() < 0.15 and bed.pods():
            del bed.objects["Pod", chance.choice(bed.pods())["metadata"]["name"]]
            deleted += 1
    bed.settle()
    assert bed.served == ({OLD, NEW} if passes else {OLD})
    assert len(bed.first_pods - bed.pod_uids()) <= deleted and len(bed.pods()) == 2
    bed.first_pods = bed.pod_uids()
    bed.assert_in_place(NEW if passes else OLD)
    assert bed.rollout["phase"] == ("Complete" if passes else "RolledBack")


def make_transforms(digest: str | None, **file: object) -> list[Body]:
    code = {"uri": f"https://m/{digest}.py", **({"sha256": digest} if digest else {}), **file}
    return [{"type": "Python", "options": {"className": "Scale"}, "files": {"code": code}, "allowCode": True}]


class TransformBed(Bed):
    """Its ensemble has a profiled transform with the file OLD."""

    def __init__(self, worker_mib: int = 30, file: Body | None = None, **spec: object) -> None:
        super().__init__(**{"transforms": make_transforms(OLD, **file or {})} | spec)
        self.add_transform_profile(0.001, worker_mib)
        self.first_pods = self.pod_uids()

    def restart_operator(self) -> None:
        super().restart_operator()
        self.planner.scheduler = Scheduler(600 * 2**20, {}, policy=TenantPolicy(("*",)))

    def add_transform_profile(self, seconds: float, memory_mib: int = 30) -> None:
        digest = get_transform_key(EnsembleSpec.model_validate(self.ensemble["spec"]))[0]
        body = make_profile(digest, type_="cpu-1")
        body["metadata"] |= {"name": digest[:20], "uid": digest}
        points = [{"batchSize": 1, "seconds": seconds, "memoryMib": memory_mib}]
        body["spec"] |= {"transform": {"rowsPerItem": 2}, "points": points}
        self.store(body)
        self.settle()

    def retrain(self, digest: str, **file: object) -> None:
        self.edit(digest, transforms=make_transforms(digest, **file))
        self.settle()

    def assert_serves(self, digest: str) -> None:
        self.assert_in_place(digest)
        for update in self.updates():
            fitted = update.current.fitted
            assert (fitted.files["transforms[0].files.code"].sha256 if fitted else OLD) == digest
        assert self.condition("UpToDate")[0] == "True"


@pytest.mark.parametrize("options", [{}, {"cpu": True, "rollout": {"inPlace": True}}, {"file": {"secretName": "s"}}])
def test_transform_files_change_with_the_members_in_the_same_pods(options):
    bed = TransformBed(**options)
    file = options.get("file", {})
    for digest in (NEW, THIRD):
        bed.store(make_profile(digest, type_="cpu-1"))  # a free core would profile it first
        bed.retrain(digest, **file)
        bed.assert_serves(digest)
    assert ("Pod", make_transform_pod_name(EnsembleSpec.model_validate(bed.ensemble["spec"]))) in bed.objects

    bed.edit(member={"weight": 2.0})  # the estimate must outlive further edits
    bed.settle()
    bed.assert_serves(THIRD)
    bed.add_transform_profile(0.1)  # a new pod would get more cores for it
    bed.restart_operator()
    bed.settle()
    bed.assert_serves(THIRD)
    bed.retrain(OLD, **file)
    bed.assert_serves(OLD)


def test_new_transform_file_is_analyzed_unless_it_has_served():
    bed = TransformBed(rollout=ANALYSIS)
    bed.rows, bed.agreement = 2000, 0.1
    bed.edit(transforms=make_transforms(THIRD))
    bed.settle()
    assert bed.rollout["phase"] == "RolledBack" and bed.updates()[0].current.fitted is None

    bed.agreement = 1.0
    bed.retrain(NEW)
    bed.assert_serves(NEW)
    bed.rows = 0
    bed.retrain(OLD)
    bed.assert_serves(OLD)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"transforms": make_transforms(NEW, trainedWith=["pandas==9.0"])}, "the environment (spec.transforms[0]"),
        ({"placement": {"image": "other"}}, "the environment (spec.placement.image)"),
        ({"outputs": [ensemble()["spec"]["outputs"][0] | {"maxLength": 7}]}, "the signature (spec.outputs[0]"),
        ({"transforms": make_transforms(None)}, "needs a `sha256`"),
        ({"transforms": make_transforms(NEW, uri="pvc://other/code.py")}, "claim other"),
    ],
)
def test_status_names_why_new_transforms_need_new_pods(change, cause):
    bed = TransformBed(rollout=ANALYSIS)
    bed.edit(NEW, **change)
    bed.settle()
    assert bed.rollout["phase"] == "AwaitingPromotion" and cause in bed.rollout["message"]


def test_functions_with_side_effects_are_held_and_never_offered_for_an_analysis():
    def make_functions(digest):
        options = {"inputs": [{"name": "record", "datatype": "FP32", "shape": [2]}], "sideEffects": True}
        file = {"uri": f"https://m/{digest}.zip", "sha256": digest}
        return [{"type": "Functions", "options": options, "files": {"functions": file}, "allowCode": True}]

    bed = TransformBed(rollout=ANALYSIS, transforms=make_functions(OLD))
    bed.rows = 2000
    bed.edit(transforms=make_functions(NEW))
    bed.settle()
    assert bed.rollout["phase"] == "AwaitingPromotion" and "side effects" in bed.rollout["message"]
    assert [update.analysis for update in bed.updates()] == [None]
    bed.command("promote")
    bed.settle()
    assert bed.rollout["phase"] in ("Replacing", "Complete")


def test_second_set_of_workers_must_fit_into_the_pod():
    bed = TransformBed(worker_mib=3000, rollout=ANALYSIS)
    bed.retrain(NEW)
    assert bed.rollout["phase"] == "AwaitingPromotion" and "the transforms needs" in bed.rollout["message"]


def test_own_image_that_rejects_the_update_is_not_promoted():
    bed = TransformBed(rollout=ANALYSIS)
    bed.report = lambda update: PodReport(UpdateState(current=update.current.id, phase=UpdatePhase.FAILED))
    bed.retrain(NEW)
    assert bed.rollout["phase"] == "AwaitingPromotion" and "earlier runtime" in bed.rollout["message"]
    assert bed.served == {OLD}
