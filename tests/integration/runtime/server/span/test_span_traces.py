"""Spans of traced requests, from the head and from shards."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc as triton

from support.collector import Collector, Span, collecting
from support.testbed.processes import free_ports

ROWS = np.ones((3, 4), "f4")
PATH = "/v2/models/ensemble/infer"
PARENT = "2" * 16
ROOT = "infer ensemble"
TREE = {ROOT, *(f"{ROOT}/{m}" for m in ("m0", "m1", "m2", "m3")), f"{ROOT}/m2/m2", f"{ROOT}/m3/m3"}
"""Check that the head has a span for each member, with the shard's spans below those of remote members."""


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    with collecting() as found:
        yield found


@pytest.fixture(scope="module")
def head(start_once: Any, configs: Any, collector: Collector) -> Any:
    """A head that starts no traces itself."""
    tracing = {"tracing": {"endpoint": collector.url, "share": 0}}
    shard = start_once(configs.shard(serving=tracing)).ready()
    serving = {"hosting": "PerDevice", "grpcPort": free_ports(1)[0], **tracing}
    return start_once(configs.head(shard.port, serving=serving)).ready()


def parent(trace: str, sampled: bool = True) -> dict[str, str]:
    return {"traceparent": f"00-{trace}-{PARENT}-0{int(sampled)}", "tracestate": "congo=t61"}


def ask_by_grpc(head: Any, headers: dict[str, str]) -> None:
    with triton.InferenceServerClient(f"127.0.0.1:{head.config['serving']['grpcPort']}") as client:
        tensor = triton.InferInput("x", list(ROWS.shape), "FP32")
        tensor.set_data_from_numpy(ROWS)
        client.infer("ensemble", [tensor], headers=headers)


def check(spans: dict[str, Span]) -> None:
    assert set(spans) == TREE
    root = spans[ROOT]
    assert root.parent_id == PARENT and root.state == "congo=t61" and root.attributes["ensemble.rows"] == 3
    for path, span in spans.items():
        assert span.error is None and root.began <= span.began <= span.ended
        if path != ROOT:
            assert span.attributes["ensemble.batch.rows"] == 3 and span.attributes["ensemble.batch.size"] == 8
            device = "far" if path in (f"{ROOT}/m2", f"{ROOT}/m3") else "cpu"
            assert span.attributes["ensemble.cell"] == f"{span.name}@{device}"
            parts = [span.attributes[f"ensemble.{part}_ms"] for part in ("queue", "batch", "device")]
            assert min(parts) >= 0 and sum(parts) * 1e6 <= span.ended - span.began + 2e4  # each is rounded


@pytest.mark.parametrize("lane", ["fast", "aiohttp", "grpc"])
def test_local_and_remote_members_have_spans(lane: str, head: Any, collector: Collector) -> None:
    trace = {"fast": "1", "aiohttp": "2", "grpc": "3"}[lane] * 32
    if lane == "grpc":
        ask_by_grpc(head, parent(trace))
    else:
        other = {"Content-Encoding": "identity"} if lane == "aiohttp" else {}
        assert head.post(PATH, ROWS, parent(trace) | other)[0] == 200
    check(collector.trace(trace, len(TREE)))


def test_requests_of_one_batch_keep_their_traces(head: Any, collector: Collector) -> None:
    traces = [f"{number:032x}" for number in range(1, 25)]
    askers = [threading.Thread(target=head.post, args=(PATH, ROWS[:1], parent(trace))) for trace in traces]
    for each in askers:
        each.start()
    for each in askers:
        each.join()
    for trace in traces:
        assert set(collector.trace(trace, len(TREE))) == TREE


def test_unsampled_request_exports_no_spans(head: Any, collector: Collector) -> None:
    before = {span.trace_id for span in collector.all()}
    head.post(PATH, ROWS, parent("4" * 32, sampled=False))
    head.post(PATH, ROWS, {})
    head.post(PATH, ROWS, parent("5" * 32))
    collector.trace("5" * 32, len(TREE))  # earlier spans would have arrived by now
    assert {span.trace_id for span in collector.all()} - before == {"5" * 32}


def test_failed_member_span_has_reason(start: Any, configs: Any, collector: Collector) -> None:
    tracing = {"tracing": {"endpoint": collector.url}, "quorum": {"minMembers": 1, "deadlineMs": 20_000}}
    config = configs.shard({"m3": "rooted"})
    del config["shard"]
    alone = start(config | {"serving": {"hosting": "PerDevice", **tracing}}).ready()
    assert alone.post(PATH, -ROWS, parent("6" * 32))[0] == 200
    spans = collector.trace("6" * 32, 3)
    assert spans[ROOT].attributes["ensemble.missing"] == ["m3"] and spans[ROOT].error is None
    assert "NaN" in str(spans[f"{ROOT}/m3"].error) and spans[f"{ROOT}/m2"].error is None


def test_context_is_propagated_without_collector(start: Any, configs: Any, shard: Any) -> None:
    with relayed(shard.port) as (port, heard):
        head = start(configs.head(port)).ready()
        assert head.post(PATH, ROWS, {})[0] == 200
        assert b"traceparent" not in heard
        assert head.post(PATH, ROWS, parent("7" * 32, sampled=False))[0] == 200
        assert f"\r\ntraceparent: 00-{'7' * 32}-{PARENT}-00\r\ntracestate: congo=t61\r\n".encode() in heard


@contextmanager
def relayed(port: int) -> Iterator[tuple[int, bytearray]]:
    """A local TCP proxy that records everything its clients send."""
    heard, ports = bytearray(), queue.SimpleQueue[int]()
    loop, stop = asyncio.new_event_loop(), asyncio.Event()

    async def main() -> None:
        # `async with` would wait for the connections that the head keeps alive.
        with closing(await asyncio.start_server(connected, "127.0.0.1", 0)) as server:
            ports.put(server.sockets[0].getsockname()[1])
            await stop.wait()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", port)
        with suppress(asyncio.CancelledError):
            await asyncio.gather(pipe(reader, back, heard), pipe(there, writer, bytearray()))

    async def pipe(source: asyncio.StreamReader, sink: asyncio.StreamWriter, kept: bytearray) -> None:
        while data := await source.read(65_536):
            kept.extend(data)
            sink.write(data)
        sink.close()

    def work() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(main())

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield ports.get(timeout=60), heard
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
