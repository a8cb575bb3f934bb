"""Fused members in real processes: clients, quorum and metrics see them as separate members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.server.dispatch.port import OutcomeKind

NAN = -2.0


async def busy_folds(client: Any) -> None:
    """Send requests of many sizes, some for individual outputs, while processes are killed."""
    members = [member.name for member in client.config.members]
    for turn in range(6):
        sizes = [1, 3, 1, 20, 1, 8, 2, 1] * 3
        asked = [
            asyncio.create_task(client.ask_and_check(rows, individually=i % 3 == turn % 3))
            for i, rows in enumerate(sizes)
        ]
        if role := (None, "b", "combiner")[turn % 3]:
            pid = client.kill(role)
            await client.back(role, pid)
        answers = await asyncio.gather(*asked)
        wanted = [i % 3 == turn % 3 for i in range(len(sizes))]
        assert [set(answer.members) for answer in answers] == [set(members) if each else set() for each in wanted]
    await client.settled()
    cells = client.batcher.health().cells
    rows = {member: sum(cell.rows for cell in cells if cell.member == member) for member in members}
    assert rows["a"] == rows["b"] and min(rows.values()) >= 6 * 3 * 37


@pytest.mark.parametrize("folds", [[["a", "b"]], [["c", "a", "b"]], [["a", "b"], ["c", "d"]]])
def test_fused_outputs_stay_correct_while_processes_die(
    run: Callable[..., Any], simulated: Callable[..., Any], folds: list[list[str]]
) -> None:
    members = sorted({"a", "b", "c"}.union(*folds))
    cells = [(device, member, 8) for device in ("one", "two") for member in members]
    run(simulated(members, cells, seconds=0.0005, folds=folds), "busy_folds")


async def one_is_compared(client: Any) -> dict[str, float]:
    await client.ask_and_check(4, individually=False)
    await client.settled()
    return {each.name: each.distance_sum / each.rows for each in client.batcher.health().members}


def test_members_are_compared_with_the_sum_from_their_group(
    run: Callable[..., Any], simulated: Callable[..., Any]
) -> None:
    cells = [("one", member, 8) for member in "abc"]
    found = run(simulated(list("abc"), cells, folds=[["a", "b", "c"]]), "one_is_compared")
    assert found == pytest.approx({"a": 1, "b": 0, "c": 1}, abs=1e-3)


async def one_spoils_a_row(client: Any) -> None:
    rows = client.rows(3) + np.arange(4, dtype="f4")
    rows[1, 0] = NAN
    sound = client.rows(2)
    asked = client.ask(rows, min_members=2, individually=False), client.ask(sound, individually=False)
    answer, beside = await asyncio.gather(*asked)
    assert answer.outcome.verdict is OutcomeKind.PARTIAL
    assert answer.outcome.missing == {"moody": "returned NaN or infinity"}
    np.testing.assert_allclose(answer.output, rows[:, :3], rtol=1e-6)
    assert beside.outcome.verdict is OutcomeKind.COMPLETE
    errors = {cell.member: cell.errors for cell in client.batcher.health().cells}
    assert errors == {"moody": 1, "steady": 0, "other": 0}
    # The request spans several batches, and only one contains the bad row.
    rows = client.rows(20)
    rows[11, 0] = NAN
    answer = await client.ask(rows, min_members=2, individually=False)
    assert answer.outcome.missing == {"moody": "returned NaN or infinity"}
    np.testing.assert_allclose(answer.output, rows[:, :3], rtol=1e-6)
    await client.settled()


@pytest.mark.parametrize(
    "fold",
    [
        ["steady", "moody"],
        *(pytest.param(x, marks=pytest.mark.slow) for x in (["moody", "steady", "other"], ["moody", "other"])),
    ],
)
def test_nan_from_one_fused_member_does_not_fail_the_others(
    run: Callable[..., Any], on_cores: Callable[..., Any], fold: list[str]
) -> None:
    members = {"moody": {"file": "moody"}, "steady": {"file": "steady"}, "other": {"file": "steady"}}
    config = on_cores(members)
    place = config.cells[0].device
    cells = [{"device": place, "member": name, "batchSize": 8} for name in members]
    run(on_cores(members, cells=cells, folds=[fold]), "one_spoils_a_row")
