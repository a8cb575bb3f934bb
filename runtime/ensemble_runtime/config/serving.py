"""Limits and habits of serving, as manifest and configuration have them. Read from `config`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field, StringConstraints

from ensemble_runtime.config.base import Hosting, ObjectName, Schema
from ensemble_runtime.config.rules import rule_traits

MAX_GATEWAYS = 16

MAX_DURATION_MS = 3_600_000
"""The longest time that can be stated."""


class Quorum(Schema):
    """When an answer may leave without all members."""

    min_members: int = Field(ge=1, description="Fewest members that an answer may be made of.")
    deadline_ms: float = Field(
        gt=0, le=MAX_DURATION_MS, description="From the end of the request's head; then the answer leaves."
    )


class Tls(Schema):
    """The server's certificate; it is read again when it is renewed."""

    secret_name: ObjectName | None = Field(None, description="In a cluster: a Secret of type kubernetes.io/tls.")
    certificate_file: str | None = Field(
        None, min_length=1, description="Elsewhere: a PEM file with the certificate, and those that vouch for it."
    )
    key_file: str | None = Field(None, min_length=1, description="Elsewhere: a PEM file with its private key.")


class ApiKeys(Schema):
    """Keys of the clients that may ask; they are read again when they change."""

    secret_name: ObjectName | None = Field(
        None, description="In a cluster: a Secret, whose entries are the clients' names and keys."
    )
    file: str | None = Field(None, min_length=1, description="Elsewhere: a file with a line NAME=KEY for each client.")
    max_requests: int | None = Field(
        None, ge=1, le=65_536, description="Most requests of one client at a time; what is beyond gets 429."
    )


class Tracing(Schema):
    """Spans of requests, for an OpenTelemetry collector."""

    endpoint: Annotated[str, StringConstraints(pattern=r"^https?://[^/?#@\s]+(/[^?#\s]*)?$", max_length=255)] = Field(
        description="The collector's address for OTLP over HTTP, e.g. http://collector:4318"
    )
    share: float = Field(
        0.01,
        ge=0,
        le=1,
        description="Of the requests without a trace, those that begin one; sampled traces are always followed.",
    )

    @property
    def url(self) -> str:
        """Where spans go: below the address, as OpenTelemetry has it, unless that says so itself."""
        address = self.endpoint.rstrip("/")
        return address if address.endswith(_TRACES_PATH) else address + _TRACES_PATH


_TRACES_PATH = "/v1/traces"

Origin = Annotated[str, StringConstraints(pattern=r"^(\*|https?://[^/?#@\s,]+)$", max_length=255)]

_MIN_MEMBER_TIMEOUT_MS = 5_000


class Serving(Schema):
    """Limits and habits of serving."""

    timeout_ms: float = Field(
        30_000, gt=0, le=MAX_DURATION_MS, description="A request's time, its body and queueing included."
    )
    batch_delay_ms: float = Field(
        0,
        ge=0,
        le=10_000,
        description="How long an idle worker waits for a fuller batch; 0: batches form while workers are busy.",
    )
    queue_requests: int = Field(1024, ge=1, le=65_536, description="Most requests in the pipeline; more wait for room.")
    queue_rows: int | None = Field(
        None,
        ge=1,
        le=1_048_576,
        description="Most rows in the pipeline and in one request; default: what 256 MiB hold, from 64 to 8192.",
    )
    max_body_mib: int = Field(64, ge=1, le=16_384, description="Largest request body, also after decompression.")
    member_timeout_ms: float | None = Field(
        None,
        gt=0,
        le=MAX_DURATION_MS,
        description=(
            "A member that computes longer on one batch is taken for hung and restarted; "
            "default: a third of timeoutMs, at least 5000 and three times the plan's slowest batch."
        ),
    )
    startup_timeout_ms: float = Field(600_000, gt=0, description="Loading and warm-up of a member may take this long.")
    drain_ms: float = Field(10_000, ge=0, le=MAX_DURATION_MS, description="On stop, requests in flight get this long.")
    quorum: Quorum | None = Field(None, description="Without it an answer needs every member.")
    gateways: int | None = Field(
        None,
        ge=1,
        le=MAX_GATEWAYS,
        description=(
            "Processes that take requests, on one port; each has room for queueRequests and queueRows. "
            "Default: in a cluster 1, elsewhere what the plan needs and cores are left for."
        ),
    )
    hosting: Hosting = Field(
        Hosting.PER_CELL,
        description=(
            "Cells that share a prediction process. PerCell: those of a GPU, in a cascade those of a device, no "
            "others; PerDevice: those of a device; Isolated: none."
        ),
    )

    grpc_port: int | None = Field(
        None,
        ge=0,
        le=65_535,
        description="Port for gRPC beside HTTP; 0: none. Default: in a cluster 8001, elsewhere none.",
    )
    shared_memory: bool = Field(
        False,
        description="Clients on the same machine may hand over tensors in its shared memory.",
    )
    page: bool = Field(True, description="A page at the server's address, for people in a browser.")
    page_port: int | None = Field(
        None, ge=1, le=65_535, description="A port for people, who find the page there; then it is on no other one."
    )
    tls: Tls | None = Field(None, description="Serve HTTPS, and gRPC with TLS; without it both are plain.")
    api_keys: ApiKeys | None = Field(
        None, description="Answer only to clients with a key; without it to whoever reaches the server."
    )
    allowed_origins: tuple[Origin, ...] = Field(
        (), max_length=64, description="Whose pages may ask from a browser, e.g. https://app.example.org, or *."
    )
    metrics_port: int | None = Field(
        None, ge=1, le=65_535, description="A port for metrics alone, without TLS and keys; then no other one has them."
    )

    tracing: Tracing | None = Field(
        None, description="Send spans of requests, with one of each member, to an OpenTelemetry collector."
    )

    def contradictions(self, rule: str, combined: int) -> Iterator[tuple[tuple[str | int, ...], str]]:
        """Why a rule over so many members cannot be served so: the path of each fault, and what was expected."""
        taken: dict[int, str] = {}
        for name, port in self.ports.items():
            if port in taken:
                yield ("serving", name), f"got {port}, expected another port than that of {taken[port]}"
            taken[port] = name
        if (quorum := self.quorum) is None:
            return
        path = ("serving", "quorum")
        if rule_traits(rule).needs_all_members:
            yield path, f"rule {rule} needs the values of every member; remove the quorum, or choose another rule"
        if quorum.min_members > combined:
            got = f"got {quorum.min_members}"
            yield (*path, "minMembers"), f"{got}, expected at most {combined}, the members that are combined"
        if quorum.deadline_ms >= self.timeout_ms:
            got = f"got {quorum.deadline_ms:g}"
            yield (*path, "deadlineMs"), f"{got}, expected less than serving.timeoutMs, {self.timeout_ms:g}"

    @property
    def gateway_count(self) -> int:
        """How many there are."""
        return self.gateways or 1

    @property
    def ports(self) -> dict[str, int]:
        """Ports beside the server's own, by the names of their fields."""
        ports = {"grpcPort": self.grpc_port, "metricsPort": self.metrics_port, "pagePort": self.page_port}
        return {name: port for name, port in ports.items() if port}

    @property
    def patience(self) -> float:
        """Seconds of one batch after which a member is taken for hung.

        By default a third of a request's time: what hangs is tried once more alone, and those behind it have the last
        third. Whatever is waited for, a process that the kernel only holds up for a while is not to be killed.
        """
        return (self.member_timeout_ms or max(self.timeout_ms / 3, _MIN_MEMBER_TIMEOUT_MS)) / 1000
