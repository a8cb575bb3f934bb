"""The gRPC calls of a backlog are released together, and none waits without a limit."""

from __future__ import annotations

import asyncio

import pytest

from ensemble_runtime.server.gateway.grpc import bursts


async def run_ready_callbacks() -> None:
    for _ in range(100):
        await asyncio.sleep(0)


def test_backlog_is_released_in_bursts_without_the_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bursts, "MAX_WAIT_SECONDS", 3600)

    async def main() -> None:
        collector = bursts.BurstCollector()
        *numbers, last = [collector.record_arrival() for _ in range(bursts.MAX_CALLS + 3)]
        calls = [collector.join(number) for number in numbers]
        await run_ready_callbacks()
        assert [call.done() for call in calls] == [True] * bursts.MAX_CALLS + [False] * 2

        calls[-2].cancel()
        calls.append(collector.join(last))
        await run_ready_callbacks()
        assert all(call.done() for call in calls)

    asyncio.run(main())


def test_call_whose_message_never_arrives_blocks_no_other() -> None:
    async def main() -> None:
        collector = bursts.BurstCollector()
        for _ in range(2):
            number = collector.record_arrival()
            collector.record_arrival()
            await asyncio.wait_for(collector.join(number), 20)

    asyncio.run(main())
