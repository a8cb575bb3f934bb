"""Requests of several versions in the same queues, under random schedules with combiner crashes."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest

from ensemble_runtime.server.combiner import Combiner
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.port import RequestOptions
from ensemble_runtime.server.shm.doorbells import ring
from ensemble_runtime.server.shm.member_queue import QueueConsumer
from ensemble_runtime.server.shm.versions import LiveVersion, Versions
from support.stepped_pipeline import SteppedLoop, arena_of, make_config

COMBINATION = {"rule": "WeightedMean", "predictions": "Values"}


def draw_version(random: Random, number: int) -> tuple[LiveVersion, float]:
    """Return a version with random weights and shadows, and its output if each member returns its index."""
    weights = [random.choice((0, 1, 2, 5)) for _ in "ab"] + [3]
    members = [{"name": name, "weight": w, "shadow": not w} for name, w in zip("abc", weights, strict=True)]
    config = make_config(members=members, combination=COMBINATION)
    return LiveVersion(number, str(number), config, (0, 0, 0)), float(np.average(range(3), weights=weights))


@pytest.mark.parametrize("seed", range(20))
def test_request_is_combined_under_the_version_that_it_was_submitted_to(seed: int) -> None:
    random, loop, results = Random(seed), SteppedLoop(), []
    with arena_of(make_config(combination=COMBINATION)) as (arena, doorbells):
        batcher, combiner = Batcher(arena, doorbells, loop), Combiner(arena, {})
        consumers = [QueueConsumer(arena, cell) for cell in range(arena.geometry.cells)]
        versions, expected, submitted = Versions(arena.versions.read().current), 1.0, 0

        def submit(pipeline, wanted: float) -> None:
            lease = pipeline.lease(random.choice((1, 1, 5)), [(3,)])

            def done(outcome) -> None:
                results.append(outcome.answered and np.allclose(lease.output(0), wanted))
                pipeline.release(lease)

            pipeline.submit(lease, RequestOptions(), done)
            loop.run_soon()

        def compute(consumer: QueueConsumer) -> None:
            if count := consumer.take():
                for _, first, rows, _ in consumer.entries(count).tolist():
                    arena.member_rows(consumer.member, 0)[first : first + rows] = consumer.member
                consumer.report_arrived(count)

        def deliver() -> None:
            ring(doorbells.gateways[0])
            loop.read()

        for step in range(1, 1000):
            action = random.choice("sssccccccccttdvk" if step < 200 else "cccctd")
            if action == "s":
                submit(batcher.at(versions.current), expected)
                submitted += 1
            elif action == "c":
                compute(random.choice(consumers))
            elif action == "t":
                combiner.turn()
            elif action == "v":
                version, expected = draw_version(random, step)
                retired = (*versions.retired, versions.current)
                versions = Versions(version, retired=tuple(x for x in retired if not batcher.drop_versions({x.number})))
                arena.versions.publish(versions)
            else:
                deliver()
                if action == "k":
                    combiner = Combiner(arena, {})
                    combiner.recover()
                    combiner.publish()
        assert results == [True] * submitted and batcher.in_flight == 0
        loop.close()
