"""Plans of ensembles with transforms: rates in items, cores, workers and the bottleneck."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from ensemble_operator.api.objective import Goal, Objective
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import PlanMember, Problem, TransformStage, make_plan
from ensemble_operator.planner.explain import explain_plan
from ensemble_operator.planner.model.transforms import plan_transforms
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import EnsembleError

GPU = Device("gpu0", "node", DeviceKind.GPU, "A100", 2**34)
CORES = tuple(Device(f"cpu{i}", "node", DeviceKind.CPU, "cpu-1", 2**32) for i in range(4))
ROW_SECONDS = {"A100": 0.001, "cpu-1": 0.1}
MEMBER = PlanMember("m", {x: Profile("0" * 64, x, "FP32", (Point(1, s, 2**20),)) for x, s in ROW_SECONDS.items()})


def make_stage(seconds: float | None, rows: float | None = 1, cores: int = 4, **fields) -> TransformStage:
    return TransformStage("Photo", seconds, rows, cores, **{"workers": 2, "request_seconds": seconds or 0} | fields)


def test_slow_transform_is_the_bottleneck() -> None:
    plan = make_plan(Problem((GPU,), (MEMBER,), transform=make_stage(0.01)))
    assert (plan.rate, plan.throughput) == pytest.approx((1000, 400))
    assert (plan.transform.cores, plan.transform.workers) == (4, 4)
    document = plan.document()
    assert (document["rate"], document["unit"], document["bottleneck"]["transform"]) == (400, "items", "Photo")
    assert "transform Photo" in explain_plan(plan).bottleneck


def test_rates_count_items_of_many_rows() -> None:
    plan = make_plan(Problem((GPU,), (MEMBER,), transform=make_stage(0.01, rows=50)))
    document = plan.document()
    assert (document["rate"], document["bound"]) == pytest.approx((20, 20))
    assert "transform" not in document["bottleneck"] and "transform" not in explain_plan(plan).bottleneck


def test_light_transform_shares_the_cores_of_members() -> None:
    plan = make_plan(Problem(CORES, (MEMBER,), transform=make_stage(0.003, is_local=True)))
    assert len(plan.devices) == 4 and (plan.transform.cores, plan.transform.shared_cores) == (0, 4)
    assert plan.throughput == pytest.approx(4 / 0.103) and not plan.transform.is_bottleneck


def test_members_leave_the_cores_to_a_transform_that_feeds_a_gpu() -> None:
    problem = Problem((GPU, *CORES), (MEMBER,))
    assert len(make_plan(problem).devices) == 5
    plan = make_plan(replace(problem, transform=make_stage(0.01, is_local=True)))
    assert plan.devices == (GPU,) and plan.throughput == pytest.approx(350)  # half a core feeds the GPU


def test_functions_on_cpus_run_in_place_with_every_member_on_every_core() -> None:
    members = (MEMBER, replace(MEMBER, name="other"))
    stage = make_stage(0.003, is_local=True, holds_worker=True)
    assert not make_plan(Problem(CORES, members, transform=stage)).is_in_process

    plan = make_plan(Problem(CORES, members, transform=replace(stage, allows_in_place=True)))
    assert plan.is_in_process and plan.document()["transform"]["inPlace"]
    assert plan.matrix == ((1, 1),) * 4
    assert plan.transform.workers == 4


def test_members_that_no_core_can_hold_together_keep_their_cells() -> None:
    large = PlanMember("a", {"cpu-1": Profile("0" * 64, "cpu-1", "FP32", (Point(1, 0.1, 3 * 2**30),))})
    stage = make_stage(0.003, is_local=True, holds_worker=True, allows_in_place=True)
    cores = tuple(replace(core, node=core.name) for core in CORES[:2])
    assert not make_plan(Problem(cores, (large, replace(large, name="b")), transform=stage)).is_in_process


def test_workers_that_wait_for_a_gpu_fill_its_batches_and_share_their_program() -> None:
    member = PlanMember("m", {"A100": Profile("0" * 64, "A100", "FP32", (Point(8, 0.008, 2**20),))})
    sizes = {"worker_bytes": 2**25, "shared_bytes": 2**30}
    stage = make_stage(0.0005, holds_worker=True, max_waiting_workers=64, allows_in_place=True, **sizes)
    plan = make_plan(Problem((GPU,), (member,), transform=stage))
    assert not plan.is_in_process
    assert plan.transform.workers > 2 * 8
    assert stage.compute_memory(plan.transform.workers) == 2**30 + plan.transform.workers * 2**25


def test_transform_without_a_profile_leaves_the_rate_in_rows() -> None:
    plan = make_plan(Problem((GPU,), (MEMBER,), transform=make_stage(None, rows=None)))
    assert (plan.throughput, plan.unit, plan.transform.workers) == (pytest.approx(1000), "rows", 2)


def test_rate_beyond_the_transform_is_rejected() -> None:
    problem = Problem((GPU,), (MEMBER,), Objective(goal=Goal.FEWEST_DEVICES, rate=500))
    assert make_plan(replace(problem, transform=make_stage(0.01, cores=6))).throughput == pytest.approx(600)
    with pytest.raises(EnsembleError, match=r"objective\.rate.*transform Photo"):
        make_plan(replace(problem, transform=make_stage(0.01)))


def test_goodput_keeps_the_transform_within_its_latency_budget() -> None:
    stage = make_stage(0.01, cores=2, latency_budget=0.02)
    plan = make_plan(Problem((GPU,), (MEMBER,), Objective(p99_ms=30), transform=stage))
    assert 0 < plan.end_to_end_goodput < 0.9 * plan.throughput < plan.goodput
    assert plan.end_to_end_p99_seconds == pytest.approx(plan.p99_seconds + 0.02, rel=1e-3)


def test_digest_follows_cores_and_files_but_not_timings() -> None:
    def hash_plan(stage: TransformStage | None) -> str:
        return make_plan(Problem((GPU,), (MEMBER,), transform=stage)).digest

    assert hash_plan(make_stage(0.01)) == hash_plan(make_stage(0.02))
    others = (None, make_stage(0.01, cores=5), make_stage(0.01, files=(("code", "a" * 64),)))
    assert len({hash_plan(make_stage(0.01)), *map(hash_plan, others)}) == 4


def test_plan_never_spends_more_cpu_time_than_it_has() -> None:
    generator = random.Random(0)
    for _ in range(500):
        member_cores = generator.randint(0, 8)
        cores = generator.randint(1, 16)
        stage = make_stage(10 ** generator.uniform(-4, 0), generator.randint(1, 100), cores)
        plan = plan_transforms(stage, 10 ** generator.uniform(0, 5), member_cores, 0)
        busy_cores = plan.rate * (stage.seconds + member_cores / plan.member_rate)
        assert busy_cores <= (cores + member_cores) * (1 + 1e-9)
        assert plan.rate == plan.member_rate or busy_cores == pytest.approx(cores + member_cores)
        assert plan.workers >= plan.rate * stage.seconds - 1e-5
