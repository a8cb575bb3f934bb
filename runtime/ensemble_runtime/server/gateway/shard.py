"""A shard's service for its head: returns member outputs or their partial sums, and reports missing members."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray
from pydantic import ValidationError

from ensemble_runtime.config import Combination, RuntimeConfig, Shard
from ensemble_runtime.config.capacity.sizes import row_stride
from ensemble_runtime.config.combining.rules import is_installed, rule_traits
from ensemble_runtime.config.fusion import expand_fused_groups
from ensemble_runtime.models.combine.rules.base import ALL_ROWS
from ensemble_runtime.models.combine.rules.registry import partial_accumulator
from ensemble_runtime.server.cells.remote.wire import (
    PARTIAL_SUM_FIELD,
    UNKNOWN_ROWS_FIELD,
    PartialSumSpec,
    read_authorization,
)
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, Lease, Pipeline, RequestOptions
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.protocol.encoder import ResponseEncoder
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, RequestParser
from ensemble_runtime.server.gateway.response import Response, ResponseTemplate
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.shm.gateway_tables import GatewayTables

_MAX_JSON_BYTES = 65_536
"""The allowance for a request's JSON header."""
_LAST_BATCH_SECONDS = 10.0
"""The end of `serving.drainMs`, in which a shard only finishes its batches. That is all of the default."""
_HEAD_POLL_SECONDS = 0.2


class ShardService(InferenceService):
    """Serves the head's requests, which are authenticated by the ensemble's token."""

    def __init__(
        self, pipeline: Pipeline[Lease], shard: Shard, tables: GatewayTables | None = None, gateway: int = 0
    ) -> None:
        """Load the token.

        Raises:
            ManifestError: The token cannot be read.
        """
        super().__init__(pipeline, tables, gateway)
        self.authorization = read_authorization(shard.token_file)
        # The head sends whole batches, so the arena's capacity replaces the limit for clients.
        self.max_body = pipeline.max_rows * sum(map(row_stride, self.config.inputs)) + _MAX_JSON_BYTES

    def use_pipeline(self, pipeline: Pipeline[Lease], revision: str | None = None) -> None:
        """See `InferenceService.use_pipeline`."""
        super().use_pipeline(pipeline)
        self.encoder = ShardEncoder(self.config)
        self.parser = ShardParser(self.config, pipeline.max_rows)

    async def wait_for_head(self, is_connected: Callable[[], bool]) -> None:
        """At shutdown, wait while the head may send further rows of the requests that it is draining.

        All pods of a replica are deleted together, and a scan needs the shard until its last patch. The wait ends when
        the head disconnects, or sends nothing for `serving.memberTimeoutMs`.
        """
        serving = self.config.serving
        last_active = time.monotonic()
        deadline = last_active + serving.drain_ms / 1000 - _LAST_BATCH_SECONDS
        rows = self.counters.rows
        while is_connected() and time.monotonic() < min(deadline, last_active + serving.patience):
            await asyncio.sleep(_HEAD_POLL_SECONDS)
            if self.pipeline.in_flight or self.counters.rows != rows:
                last_active = time.monotonic()
                rows = self.counters.rows


@dataclass(slots=True)
class ShardRequest(InferRequest):
    """A request from the head."""

    partial: PartialSumSpec | None = None
    """The members whose partial sum replaces the combined outputs."""


class ShardParser(RequestParser):
    """Parses requests for a subset of members, each of which may fail separately. Tensors use the arena format."""

    encoded_types = frozenset()

    def __init__(self, config: RuntimeConfig, max_rows: int) -> None:
        super().__init__(config, max_rows)
        self._config = config

    def parse(self, raw: bytes | bytearray | memoryview) -> InferRequest:
        """See `RequestParser.parse`."""
        request = super().parse(raw)
        partial = _parse_partial(orjson.loads(raw).get(PARTIAL_SUM_FIELD), self._members)
        if partial is None and any(choice.member is None for choice in request.outputs):
            raise bad_request(
                f"outputs: expected <output>@<member>, or `{PARTIAL_SUM_FIELD}` with the combination rule"
            )
        summed = partial.shares if partial else ()
        named = (*(choice.member for choice in request.outputs if choice.member), *summed)
        requested = expand_fused_groups(self._config, named)
        fields = {field.name: getattr(request, field.name) for field in dataclasses.fields(request)}
        fields["options"] = RequestOptions(min_members=1, only=requested)
        fields["partial"] = partial
        return ShardRequest(**fields)

    def parse_raw(self, size: int) -> InferRequest:
        """Reject a raw request, because the head always names the members."""
        raise bad_request("Inference-Header-Content-Length: a shard needs a JSON header that names the members")


class ShardEncoder(ResponseEncoder):
    """Encodes the available outputs in the arena format, with the reasons for missing members."""

    encoded_types = frozenset()

    def template(self, request: InferRequest, outcome: InferenceOutcome = COMPLETE) -> ResponseTemplate | None:
        """Return None, because the available members are only known on completion."""
        return None

    def encode(self, request: InferRequest, outcome: InferenceOutcome, lease: Lease) -> Response:
        """Encode a response, even if every member failed."""
        assert isinstance(request, ShardRequest)
        shares = request.partial.shares if request.partial else {}
        summed = [member for member in shares if member not in outcome.missing]
        if request.partial is None or not summed:
            own = tuple(choice for choice in request.outputs if choice.member is not None)
            return self._encode_outputs(replace(request, outputs=own), outcome, lease)
        return self._encode_outputs(request, outcome, _PartialSums(lease, request.partial, summed))

    def _parameters(self, request: InferRequest, outcome: InferenceOutcome) -> dict[str, Any]:
        parameters: dict[str, Any] = {} if request.hint is None else {"hint": request.hint}
        if outcome.missing:
            parameters["missing"] = outcome.missing
        if outcome.unknown_categories:
            parameters[UNKNOWN_ROWS_FIELD] = outcome.unknown_categories
        return parameters


class _PartialSums:
    """A lease whose combined outputs are partial sums over a subset of members."""

    def __init__(self, lease: Lease, partial: PartialSumSpec, members: Sequence[str]) -> None:
        self.rows = lease.rows
        self.settled = lease.settled
        self.input = lease.input
        self.member_output = lease.member_output
        self.disagreement = lease.disagreement
        self.read_unknown_categories = lease.read_unknown_categories
        self._members = members
        combination = Combination(rule=partial.rule, predictions=partial.predictions)
        self._accumulator = partial_accumulator(combination, [partial.shares[member] for member in members])

    def output(self, index: int) -> NDArray[np.generic]:
        """Return the partial sum of the members' outputs."""
        values = [self.member_output(member, index) for member in self._members]
        total = np.empty_like(values[0])
        for place, each in enumerate(values):
            self._accumulator.add(total, ALL_ROWS, place == 0, each, place)
        return total


def _parse_partial(document: object, members: Sequence[str]) -> PartialSumSpec | None:
    if document is None:
        return None
    try:
        partial = PartialSumSpec.model_validate(document)
    except ValidationError as error:
        raise bad_request(f"{PARTIAL_SUM_FIELD}: {error.errors()[0]['msg']}") from None
    if not is_installed(partial.rule):
        raise bad_request(f"{PARTIAL_SUM_FIELD}: the rule {partial.rule} is not installed on this shard")
    if not rule_traits(partial.rule).can_stream(partial.predictions):
        raise bad_request(f"{PARTIAL_SUM_FIELD}.rule: {partial.rule} needs each member's rows")
    if not partial.shares or not set(partial.shares) <= set(members):
        raise bad_request(f"{PARTIAL_SUM_FIELD}.shares: expected members of {', '.join(members)}")
    return partial
