"""Encodes requests to a shard, and decodes its answers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import orjson

from ensemble_runtime.backends.base import dtype_of
from ensemble_runtime.backends.checks import random_rows
from ensemble_runtime.combine.rules.base import ElementwiseMaximum, WeightedSum
from ensemble_runtime.combine.rules.registry import make_accumulator
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.sharding import shard_summed_members
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import DISAGREE, INDIVIDUAL, PROPAGATES_TRACE, ROW_COUNT, SLOT
from ensemble_runtime.shm.entries import Entries
from ensemble_runtime.workers.remote.link import ConnectionLostError, HttpResponse
from ensemble_runtime.workers.remote.row_access import RowAccess
from ensemble_runtime.workers.remote.wire import PartialSumSpec, ShardCodec, ShardResponse

_OK = 200
_WARM_UP_LENGTH = 1


@dataclass(frozen=True, slots=True)
class ShardJob:
    """Rows that go to some members together."""

    members: tuple[int, ...]
    batch: Entries
    alone: tuple[int, ...]
    """Members whose own outputs are wanted; of the others, only what they add up to."""
    partial: PartialSumSpec | None
    headers: bytes = b""
    """Those of traces; see `TraceTable.headers`."""


class ShardRequestBuilder:
    """Builds the requests to a shard, and caches their JSON."""

    def __init__(self, arena: Arena, desk: RowAccess) -> None:
        self._arena = arena
        self._rows = desk
        self._names = [member.name for member in arena.config.members]
        self._wire = ShardCodec(arena.config)
        self.shares, self.neutral = _shard_shares(arena.config)
        """The shares of the members that their shard sums, and the neutral element for the areas of all but one."""
        self._partials: dict[tuple[int, ...], PartialSumSpec] = {}
        self._questions: dict[tuple[object, ...], bytes] = {}

    def job(self, members: tuple[int, ...], batch: Entries) -> ShardJob:
        """A job for some members: asks for their own rows where a request needs them, else for partial sums."""
        summed = [m for m in members if m in self.shares]
        requests, slots = self._arena.requests, batch[:, SLOT]
        flags = int(np.bitwise_or.reduce(requests.flags[slots]))
        alone = members if flags & (DISAGREE | INDIVIDUAL) else tuple(m for m in members if m not in self.shares)
        headers = self._arena.traces.headers(requests, slots.tolist()) if flags & PROPAGATES_TRACE else b""
        return ShardJob(members, batch, alone, self._partial(tuple(summed)), headers)

    def _partial(self, members: tuple[int, ...]) -> PartialSumSpec | None:
        if not members:
            return None
        known = self._partials.get(members)
        if known is None:
            combination = self._arena.config.combination
            shares = {self._names[m]: self.shares[m] for m in members}
            known = PartialSumSpec(rule=combination.rule, predictions=combination.predictions, shares=shares)
            self._partials[members] = known
        return known

    def question(self, job: ShardJob) -> bytes:
        """The JSON that asks for a job."""
        shapes, rows = self._rows.shapes(job.batch), int(job.batch[:, ROW_COUNT].sum())
        key = (job.members, job.alone, rows, *shapes)
        known = self._questions.get(key)
        if known is None:
            if len(self._questions) >= 1024:
                self._questions.clear()
            known = self._wire.question([self._names[m] for m in job.alone], job.partial, rows, shapes)
            self._questions[key] = known
        return known

    def sample(self, members: Sequence[int]) -> tuple[bytes, list[memoryview]]:
        """The JSON and the tensors of a made-up row for all of these members."""
        config = self._arena.config
        shapes = [tuple(_WARM_UP_LENGTH if dim == -1 else dim for dim in spec.shape) for spec in config.inputs]
        rows = [
            random_rows(spec, 1, _WARM_UP_LENGTH, np.random.default_rng(0)).data.cast("B")
            if spec.text
            else np.zeros((1, *shape), dtype_of(spec)).data.cast("B")
            for spec, shape in zip(config.inputs, shapes, strict=True)
        ]
        return self._wire.question([self._names[m] for m in members], None, 1, shapes), rows

    def answers(self, job: ShardJob, reply: HttpResponse) -> ShardResponse:
        """What a shard answered to a job; raises as `read` does."""
        return self.read(job.alone, job.partial, int(job.batch[:, ROW_COUNT].sum()), reply)

    def read(
        self, members: Sequence[int], partial: PartialSumSpec | None, rows: int, reply: HttpResponse
    ) -> ShardResponse:
        """What a shard answered.

        Raises:
            ConnectionLostError: a refusal.
            UnreadableError: no answer to this question.
        """
        if reply.status != _OK:
            raise ConnectionLostError(_format_error(reply))
        return self._wire.answers([self._names[m] for m in members], partial, rows, reply.json, reply.tensors)


def _shard_shares(config: RuntimeConfig) -> tuple[dict[int, float], float]:
    """The shares of the members that their shard sums, and the neutral element for the areas of all but one."""
    combined = [m for m, member in enumerate(config.members) if not member.shadow]
    summed = shard_summed_members(config)
    if not summed:
        return {}, 0.0
    weights = [config.members[m].weight for m in combined]
    accumulator = make_accumulator(config.combination, weights, config.outputs[0].numpy)
    if isinstance(accumulator, WeightedSum):
        return {m: accumulator.shares[combined.index(m)] for m in summed}, accumulator.neutral
    return dict.fromkeys(summed, 1.0), ElementwiseMaximum.neutral


def _format_error(reply: HttpResponse) -> str:
    """The message of a shard's error."""
    try:
        said = str(orjson.loads(reply.json)["error"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        said = "no reason given"
    return f"answered {reply.status} ({said[:300]})"
