"""What all requests share: the pipeline, the protocol of one ensemble, limits and counters."""

from __future__ import annotations

import logging
from time import monotonic_ns
from typing import Any

from ensemble_runtime.config import Datatype
from ensemble_runtime.dispatch.port import Lease, Outcome, OverloadedError, Pipeline, RequestTooLargeError
from ensemble_runtime.gateway.answers import Response
from ensemble_runtime.gateway.clients import ApiKeyStore
from ensemble_runtime.gateway.encoder import ResponseEncoder, ResponseTemplate
from ensemble_runtime.gateway.gathering import BodyMemoryBudget
from ensemble_runtime.gateway.metrics import RequestCounters
from ensemble_runtime.gateway.parse_cache import ParseCache
from ensemble_runtime.gateway.protocol import InferRequest, RequestParser
from ensemble_runtime.gateway.queueing import AdmissionQueue
from ensemble_runtime.gateway.refusal import (
    FailureReason,
    RequestError,
    bad_request,
    internal_error,
    not_found,
    unavailable,
)
from ensemble_runtime.gateway.shared_regions import SharedMemoryRegistry
from ensemble_runtime.gateway.tracing import Tracer
from ensemble_runtime.gateway.troubles import RecentError, RecentErrors
from ensemble_runtime.shm.gateway_tables import GatewayTables, SharedCounters

BUDGET_BODIES = 4
"""JSON bodies wait outside the arena; together they may take this many times the largest body."""

_MAX_LOGGED_HINTS = 100
"""Different ones that are logged."""

logger = logging.getLogger(__name__)


class InferenceService:
    """What all requests share: the pipeline, the ensemble's protocol, limits and counters."""

    def __init__(self, pipeline: Pipeline[Any], tables: GatewayTables | None = None, gateway: int = 0) -> None:
        """`tables`: what this gateway knows together with others; None: there is but this one."""
        config = pipeline.config
        tables = tables or GatewayTables.alone(config)
        self._beat = tables.heartbeats[gateway]
        self.pipeline = pipeline
        self.config = config
        self.counters = RequestCounters(
            (member.name for member in config.members), SharedCounters(tables.requests, gateway)
        )
        self.regions = SharedMemoryRegistry(config.serving.shared_memory, tables.regions)
        self.encoder = ResponseEncoder(config, self.regions)
        self.max_body = config.serving.max_body_mib << 20
        self.receive_seconds = config.serving.timeout_ms / 1e3
        self.gathering = BodyMemoryBudget(self.max_body * BUDGET_BODIES)
        self.booleans = tuple(i for i, spec in enumerate(config.inputs) if spec.datatype is Datatype.BOOL)
        self.parser = RequestParser(config, pipeline.max_rows)
        self.authorization: bytes | None = None
        """The Authorization header that requests of a head need; None: this is no shard."""
        keys = config.serving.api_keys
        self.clients = ApiKeyStore(keys, tables.clients, gateway) if keys is not None else None
        self.tracer: Tracer | None = None
        """Set where requests may belong to a trace that somebody wants to hear of."""
        self._memo = ParseCache[tuple[InferRequest, ResponseTemplate | None]](most=1024, entry_bytes=4096)
        self._known = self._memo.get
        self.queue = AdmissionQueue()
        self._overload = OverloadedError("the queue is full", 1.0)
        self._was_ready = False
        self._hints: set[str] = set()
        self._troubles = RecentErrors(tables.troubles, gateway)

    def beat(self) -> None:
        """The event loop runs."""
        self._beat[0] = monotonic_ns()

    def check_model(self, name: str, version: str | None = None) -> None:
        """Refuse names and versions other than the ensemble's, with 404."""
        if name != self.config.name:
            raise not_found(f"unknown model '{name}'; this server serves '{self.config.name}'")
        if version is not None and version != self.config.version:
            raise not_found(f"unknown version '{version}' of model '{name}'; it has version '{self.config.version}'")

    def request(self, json: bytes) -> tuple[InferRequest, ResponseTemplate | None]:
        """Parse the JSON before binary tensors, or take it from the cache."""
        known = self._known(json)
        if known is None:
            request = self.parser.parse(json)
            known = request, self.encoder.template(request)
            self.hinted(request)
            # An identified request is not repeated.
            if request.id is None:
                self._memo.put(json, known)
        return known

    def failed(self, error: RequestError, started: int) -> None:
        """Count a request that ends now without a prediction."""
        self.counters.failure(error.reason, started)
        if error.reason is not FailureReason.INVALID:  # what is wrong with a request is its client's alone to know
            self._troubles.note(error.status, error.message)

    @property
    def troubles(self) -> list[RecentError]:
        """The latest, of all gateways."""
        return self._troubles.latest()

    def hinted(self, request: InferRequest) -> None:
        """Log each hint to a client once."""
        if request.hint is not None and request.hint not in self._hints and len(self._hints) < _MAX_LOGGED_HINTS:
            self._hints.add(request.hint)
            logger.warning("a client asks for something unknown: %s", request.hint)

    def lease(self, request: InferRequest) -> Lease | None:
        """Take rows for a request; None where there is no room now. Refused with 503 until members have been ready."""
        if not self._was_ready:
            self._check_ready()
        try:
            lease: Lease = self.pipeline.lease(request.rows, request.shapes)
            return lease
        except OverloadedError as error:
            self._overload = error
            return None
        except RequestTooLargeError as error:
            raise bad_request(str(error)) from None

    def answer(
        self, request: InferRequest, template: ResponseTemplate | None, outcome: Outcome, lease: Lease
    ) -> Response | RequestError:
        """What a request gets; changes nothing, so that a thread may write it."""
        try:
            answer = None
            if template is not None and outcome.used is not None:
                answer = self.encoder.of_cascade(template, request, outcome).fill(lease)
            return answer or self.encoder.encode(request, outcome, lease)
        except RequestError as error:
            return error
        except Exception:
            logger.exception("an answer could not be written")
            return internal_error()

    def overloaded(self) -> RequestError:
        """Explain why a request got no room in time."""
        return unavailable(str(self._overload), self._overload.retry_after)

    def _check_ready(self) -> None:
        health = self.pipeline.health()
        if not health.ready:
            raise unavailable(f"model '{self.config.name}' is not ready: {health.reason}")
        # Once ready, the pipeline decides: queued requests may survive the restart of a worker, or meet a quorum.
        self._was_ready = True
