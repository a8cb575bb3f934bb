"""The state that all requests of one gateway share.

A request may arrive on either HTTP lane or over gRPC, and must be admitted, counted and logged alike. Each of those
servers therefore gets the same service.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, Protocol

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.rollouts.updates import UpdateState
from ensemble_runtime.config.runtime_config import PRIVATE_VARIABLE
from ensemble_runtime.config.transforms.spec import find_app_options
from ensemble_runtime.server.dispatch.port import (
    InferenceOutcome,
    Lease,
    OverloadedError,
    Pipeline,
    RequestTooLargeError,
)
from ensemble_runtime.server.gateway.admission import AdmissionQueue, BodyMemoryBudget
from ensemble_runtime.server.gateway.auth import ApiKeyStore
from ensemble_runtime.server.gateway.errors import FailureReason, RequestError, bad_request, not_found, unavailable
from ensemble_runtime.server.gateway.protocol.encoder import ResponseEncoder
from ensemble_runtime.server.gateway.protocol.parser import InferRequest, ParseCache, RequestParser
from ensemble_runtime.server.gateway.protocol.shared_memory import SharedMemoryRegistry
from ensemble_runtime.server.gateway.protocol.staging import StagedInputs, ValueCheck
from ensemble_runtime.server.gateway.response import Response, ResponseTemplate
from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters, RequestHistory
from ensemble_runtime.server.gateway.telemetry.progress import ProgressTable
from ensemble_runtime.server.gateway.telemetry.tracing import RequestTracer
from ensemble_runtime.server.gateway.telemetry.waiting import WaitingRequests
from ensemble_runtime.server.shm.gateway_tables import GatewayTables, RecentErrors, SharedCounters
from ensemble_runtime.server.shm.route_table import RouteCounters

if TYPE_CHECKING:
    from ensemble_runtime.server.gateway.telemetry.prediction_log import PredictionLogger

BUDGET_BODIES = 4
"""The memory budget for buffered bodies, as a multiple of the largest body."""

_MAX_LOGGED_HINTS = 100
"""The number of distinct client hints to log."""
_FILE_THREADS = 2
"""The number of images and tables that a gateway decodes at a time, which bounds the memory of decoding."""

logger = logging.getLogger(__name__)


def serves_app(config: RuntimeConfig) -> bool:
    """Return whether the HTTP port is a web app's. The private server of a command takes its records instead."""
    return find_app_options(config) is not None and config.shard is None and PRIVATE_VARIABLE not in os.environ


class ExplanationService(Protocol):
    """The methods of `explain.explainer.Explainer` that requests and updates use."""

    def start(self, request: InferRequest, lease: Lease, seconds: float) -> asyncio.Task[Response]:
        """Copy a request's records from its lease, and explain them within a timeout."""

    def has_earlier_requests(self, current: Pipeline[Lease]) -> bool:
        """Return whether a request will submit further rows to an earlier version."""


class InferenceService:
    """State shared by all requests of one gateway: the pipeline, parser, encoder, limits and counters."""

    def __init__(self, pipeline: Pipeline[Lease], tables: GatewayTables | None = None, gateway: int = 0) -> None:
        """`tables` holds the state shared between gateways. None creates private tables."""
        config = pipeline.config
        tables = tables or GatewayTables.alone(config)
        self._heartbeat = tables.heartbeats[gateway]
        self.counters = RequestCounters(
            (member.name for member in config.members), SharedCounters(tables.requests, gateway)
        )
        self.history = RequestHistory(self.counters)
        self.waiting = WaitingRequests(tables, gateway)
        self.restarts = tables.restarts
        self.regions = SharedMemoryRegistry(config.serving.shared_memory, tables.regions)
        self.parse_file: Callable[[int, Mapping[str, str], bool], InferRequest] | None = None
        """Set if a body that is not JSON is a file for the transforms. It takes the size, the query and `is_v1`."""
        self.use_pipeline(pipeline)
        self.refresh_version: Callable[[], None] | None = None
        """Switches to the current version; set if the runtime watches an update file."""
        self.read_update_state: Callable[[], UpdateState | None] = lambda: None
        self.list_version_mismatches: Callable[[], list[str]] = list
        """Describes the served models that were trained with other library versions."""
        self.sample_inputs: Callable[[Any], None] | None = None
        """Receives the lease of each request before it is submitted, while an analysis needs rows."""
        self.max_body = config.serving.max_body_mib << 20
        self.body_budget = BodyMemoryBudget(self.max_body * BUDGET_BODIES)
        self.inputs: Sequence[TensorSpec] = config.inputs
        """The inputs that clients send."""
        self.always_stages = any(spec.datatype is Datatype.BOOL for spec in config.inputs)
        """Whether even binary inputs need the checks of `StagedInputs`."""
        self.value_check = ValueCheck(config.inputs if config.shard is None else ())  # a shard's head has checked
        self.file_executor = ThreadPoolExecutor(_FILE_THREADS, "decode")
        self.bulk_json_executor = ThreadPoolExecutor(1, "json")
        """Parsed records need several times the memory of their JSON. More threads would only compete for the GIL."""
        self.authorization: bytes | None = None
        """On a shard, the Authorization value that its head must send. Otherwise None."""
        keys = config.serving.api_keys
        self.clients = ApiKeyStore(keys, tables.clients, gateway) if keys is not None else None
        self.tracer: RequestTracer | None = None
        """Set if traces are exported or propagated to shards."""
        self.prediction_log: PredictionLogger | None = None
        self.explainer: ExplanationService | None = None
        self.progress: ProgressTable | None = None
        """Set if the pipeline reports the progress of requests."""
        self.queue = AdmissionQueue()
        self._overload = OverloadedError("the queue is full", 1.0)
        self._was_ready = tables.was_ready[gateway]
        self._hints: set[str] = set()
        self.recent_errors = RecentErrors(tables, gateway)
        self.routes = RouteCounters(tables.routes, gateway) if serves_app(config) else None
        self.has_categories = tables.unknown_categories.is_used
        """One shared word: whether any member has categories."""
        self.unknown_categories = UnknownCategoryReporter(is_shard=config.shard is not None)

    def use_pipeline(self, pipeline: Pipeline[Lease], revision: str | None = None) -> None:
        """Send new requests to the pipeline of a version, whose responses name `revision`."""
        self.pipeline = pipeline
        self.revision = revision
        self.config = config = pipeline.config
        self.receive_seconds = config.serving.timeout_ms / 1e3
        self.parser = RequestParser(config, pipeline.max_rows)
        self.encoder = ResponseEncoder(config, self.regions, revision)
        self._cache = ParseCache[tuple[InferRequest, ResponseTemplate | None]](max_entries=1024, max_key_bytes=4096)
        self._get_cached = self._cache.get

    def record_heartbeat(self) -> None:
        """Record for the supervisor that the event loop is running, and sample the counters. Call once a second."""
        self._heartbeat[0] = now = monotonic_ns()
        self.history.sample(now / 1e9, self.waiting.measure())

    def check_model(self, name: str, version: str | None = None) -> None:
        """Raise a 404 error unless the name and version are the ensemble's."""
        if name not in self.config.accepted_names:
            raise not_found(f"unknown model '{name[:80]}'; this server serves '{self.config.model_name}'")
        if version is not None and version != self.config.version:
            raise not_found(f"unknown version '{version[:80]}' of model '{name}'; expected '{self.config.version}'")

    def parse_request(self, json: bytes) -> tuple[InferRequest, ResponseTemplate | None]:
        """Parse the JSON header of a binary request, using the cache."""
        cached = self._get_cached(json)
        if cached is None:
            request = self.parser.parse(json)
            cached = request, self.encoder.template(request)
            self.log_hint(request)
            # A request with an ID is never repeated.
            if request.id is None and not request.row_ids:
                self._cache.put(json, cached)
        return cached

    def record_failure(self, error: RequestError, started: int, route: str, request_id: str) -> None:
        """Count a failed request, and record it for the web UI unless the client caused it."""
        self.counters.record_failure(error.reason, started)
        if error.reason is not FailureReason.INVALID:  # errors in a request are private to its client
            self.recent_errors.record(error.status, error.message, route, request_id)

    def log_hint(self, request: InferRequest) -> None:
        """Log each distinct client hint once."""
        if request.hint is not None and request.hint not in self._hints and len(self._hints) < _MAX_LOGGED_HINTS:
            self._hints.add(request.hint)
            logger.warning("hint returned to a client: %r", request.hint)

    def try_lease(self, request: InferRequest) -> Lease | None:
        """Lease arena rows for a request, or return None if the arena is full.

        Raises:
            RequestError: 503 until the ensemble has been ready once, and 400 if the request can never fit.
        """
        if not self._was_ready[0]:
            self._check_ready()
        try:
            lease: Lease = self.pipeline.lease(request.rows, request.shapes)
            return lease
        except OverloadedError as error:
            self._overload = error.with_traceback(None)  # its frames hold the request
            return None
        except RequestTooLargeError as error:
            raise bad_request(str(error)) from None

    def count_harmless_rows(self, request: InferRequest) -> int:
        """Return the size of the requests that cannot keep a queued one from fitting, even if they fill every slot."""
        spare_rows = self.pipeline.max_rows - request.rows
        return min(request.rows, spare_rows) // self.config.serving.queue_requests

    def stage_inputs(self, request: InferRequest, lease: Lease) -> StagedInputs:
        """Return the writer of the inputs that cannot stream into their lease."""
        return StagedInputs(self.inputs, request, lease, self.regions, self.value_check, self.parser.decoder)

    def sample_request(self, lease: Lease) -> None:
        """Offer the rows of a request to the running analysis."""
        if self.sample_inputs is not None:
            self.sample_inputs(lease)

    def overload_error(self) -> RequestError:
        """Return the 503 error for a request that was not admitted in time."""
        return unavailable(str(self._overload), self._overload.retry_after)

    def _check_ready(self) -> None:
        health = self.pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self.config.name}' is not ready: {health.reason}")
        # From here on the pipeline decides: a queued request may outlast a process restart or meet a quorum.
        self._was_ready[0] = 1


class UnknownCategoryReporter:
    """Reports the unknown categories of one gateway's requests. Values are the clients' data, and are not logged."""

    def __init__(self, *, is_shard: bool) -> None:
        """A shard only passes them on. Its head counts and logs them, and ignores those of its warm-up row."""
        self._is_shard = is_shard
        self._logged: set[tuple[str, str]] = set()

    def annotate(self, outcome: InferenceOutcome, lease: Lease) -> InferenceOutcome:
        """Return the outcome with the request's unknown categories, or the same object if there are none."""
        if not (outcome.answered or self._is_shard):
            return outcome
        unknown = lease.read_unknown_categories(is_counted=not self._is_shard)
        if not unknown:
            return outcome
        if not self._is_shard:
            self._log_first([(member, column) for member, columns in unknown.items() for column in columns])
        return replace(outcome, unknown_categories=unknown)

    def _log_first(self, pairs: list[tuple[str, str]]) -> None:
        members_by_column: dict[str, list[str]] = {}
        for member, column in pairs:
            if (member, column) not in self._logged:
                members_by_column.setdefault(column, []).append(member)
        self._logged.update(pairs)
        for column, members in members_by_column.items():
            logger.warning(
                "unknown categories in column '%s' for %s; the metric ensemble_unknown_categories_total counts them",
                column,
                ", ".join(members),
            )
