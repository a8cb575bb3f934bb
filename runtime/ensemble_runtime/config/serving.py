"""Serving settings, shared by the manifest and the runtime configuration."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field, StringConstraints

from ensemble_runtime.config.base import Choice, Hosting, Name, ObjectName, Schema, optional
from ensemble_runtime.config.prediction_log import PredictionLog

MAX_GATEWAYS = 16
MAX_TRANSFORM_WORKERS = 256

MAX_DURATION_MS = 3_600_000
"""The upper bound of all configurable durations but the request timeout."""
MAX_TIMEOUT_MS = 24 * MAX_DURATION_MS
"""The upper bound of the request timeout. One scan can take hours on a CPU."""
DEFAULT_TIMEOUT_MS = 30_000
DEFAULT_DRAIN_MS = 10_000
EXIT_SECONDS = 10.0
"""At a regular stop, a worker of saved functions is killed if it has not exited this long after the drain."""


class MlflowPredictions(Choice):
    """The result that MLflow's route returns for a classifier."""

    LABEL = "Label"
    PROBABILITY = "Probability"


class Quorum(Schema):
    """Allows a response without all members after a deadline."""

    min_members: int = Field(ge=1, description="Minimum number of members in a response.")
    deadline_ms: float = Field(
        gt=0,
        le=MAX_DURATION_MS,
        description="Time after the request headers at which the response is sent with the members that are done.",
    )


class Tls(Schema):
    """The server's TLS certificate. It is reloaded when it changes."""

    secret_name: ObjectName | None = Field(None, description="In a cluster: a Secret of type kubernetes.io/tls.")
    certificate_file: str | None = Field(
        None, min_length=1, description="Outside a cluster: a PEM file with the certificate chain."
    )
    key_file: str | None = Field(None, min_length=1, description="Outside a cluster: a PEM file with the private key.")


class ApiKeys(Schema):
    """API keys for client authentication. They are reloaded when they change."""

    secret_name: ObjectName | None = Field(
        None, description="In a cluster: a Secret that maps client names to API keys."
    )
    file: str | None = Field(
        None, min_length=1, description="Outside a cluster: a file with one NAME=KEY line for each client."
    )
    max_requests: int | None = Field(
        None,
        ge=1,
        le=65_536,
        description=(
            "Maximum concurrent requests per client, including each request of a stream. Further requests get 429. "
            "Several gateways share this limit for the first 4096 keys, and apply it separately to the others."
        ),
    )


class Tracing(Schema):
    """Export of request traces to an OpenTelemetry collector."""

    endpoint: Annotated[str, StringConstraints(pattern=r"^https?://[^/?#@\s]+(/[^?#\s]*)?$", max_length=255)] = Field(
        description="The collector's OTLP/HTTP endpoint, such as `http://collector:4318`."
    )
    share: float = Field(
        0.01,
        ge=0,
        le=1,
        description="Sampling ratio for requests without a parent trace. Sampled parents are always followed.",
    )

    @property
    def url(self) -> str:
        """The OTLP traces URL: `endpoint`, with the standard path appended if it is missing."""
        address = self.endpoint.rstrip("/")
        return address if address.endswith(_TRACES_PATH) else address + _TRACES_PATH


_TRACES_PATH = "/v1/traces"

Origin = Annotated[str, StringConstraints(pattern=r"^(\*|https?://[^/?#@\s,]+)$", max_length=255)]

_MIN_MEMBER_TIMEOUT_MS = 5_000


class Serving(Schema):
    """Timeouts, queue limits, ports, TLS and authentication."""

    timeout_ms: float = Field(
        DEFAULT_TIMEOUT_MS,
        gt=0,
        le=MAX_TIMEOUT_MS,
        description=(
            "Request timeout, including reading the body and queueing. For a web app, queueing does not count, and "
            "30000 stands for the limits of gunicorn and uvicorn."
        ),
    )
    batch_delay_ms: float = Field(
        0,
        ge=0,
        le=10_000,
        description=(
            "Maximum time that an idle cell waits to fill a batch. With 0, requests are batched only while "
            "cells are busy."
        ),
    )
    queue_requests: int = Field(
        1024, ge=1, le=65_536, description="Maximum requests in the pipeline. Further requests wait for capacity."
    )
    queue_rows: int | None = Field(
        None,
        ge=1,
        le=1_048_576,
        description=(
            "Maximum rows in the pipeline and in one request. Default: as many as fit in 256 MiB, from 64 to 8192, "
            "or to 16384 for inputs with `columns`."
        ),
    )
    max_body_mib: int = Field(64, ge=1, le=16_384, description="Maximum request body size, also after decompression.")
    member_timeout_ms: float | None = Field(
        None,
        gt=0,
        le=MAX_DURATION_MS,
        description=(
            "A member whose batch takes longer is considered hung and is restarted. Default: a third of "
            "timeoutMs, but at least 5000 and three times the plan's slowest batch."
        ),
    )
    startup_timeout_ms: float = Field(600_000, gt=0, description="Timeout for loading and warming up a member.")
    drain_ms: float = Field(
        DEFAULT_DRAIN_MS,
        ge=0,
        le=MAX_DURATION_MS,
        description="Grace period for in-flight requests at shutdown. For a web app, 10000 stands for gunicorn's.",
    )
    max_connection_age_ms: float | None = Field(
        None,
        ge=0,
        le=MAX_DURATION_MS,
        description=(
            "Age at which a client connection is asked to reconnect (Connection: close, GOAWAY), with 10% jitter, so "
            "that persistent clients reach new replicas. 0 disables it. Default: 30000 in a cluster, otherwise 0."
        ),
    )
    quorum: Quorum | None = Field(
        None, description="Allows responses from a subset of members. By default all are required."
    )
    gateways: int | None = Field(
        None,
        ge=1,
        le=MAX_GATEWAYS,
        description=(
            "Number of gateway processes, which share one port. queueRequests and queueRows apply to each. "
            "Default: 1 in a cluster; locally, as many as the plan needs and free cores allow."
        ),
    )
    transform_workers: int | None = optional(
        "Number of worker processes that run `transforms`, divided among the gateways. Default: as many as the plan "
        "needs, and at least two for each gateway, or one if all transforms are batched or the saved functions are "
        "`stateful`. A worker of saved record functions "
        "runs one record at a time, so a plan with cells on GPUs forks further workers for the records that "
        "wait for a batch. If `predict` itself runs on GPUs, this is the number for each GPU. A web app gets "
        "exactly this number, and by default that of `options.app.workers`.",
        ge=1,
        le=MAX_TRANSFORM_WORKERS,
    )
    hosting: Hosting = Field(
        Hosting.PER_CELL,
        description=(
            "Which cells share a prediction process. Auto, or its synonym PerCell: those of a GPU, which replay CUDA "
            "graphs, unless they have a `partition` or only some are FP32Strict; those of any device in a cascade; "
            "and without a quorum a CPU set's scikit-learn members, and its Python members from `save`. "
            "PerDevice: those of a device. Isolated: none."
        ),
        json_schema_extra={"enum": [*(choice.value for choice in Hosting), "Auto"]},
    )

    model_name: Name | None = optional(
        "The model name in requests and responses, so that a canary can respond in place of another ensemble. The "
        "ensemble's own name is accepted too, and stays in metrics, traces and logs. Default: the ensemble's name."
    )
    grpc_port: int | None = Field(
        None,
        ge=0,
        le=65_535,
        description="gRPC port, or 0 to disable gRPC. Default: 8001 in a cluster, otherwise disabled.",
    )
    shared_memory: bool = Field(
        False,
        description="Allow clients on the same machine to pass tensors in system shared memory.",
    )
    page: bool = Field(True, description="Serve the web UI.")
    page_port: int | None = Field(
        None, ge=1, le=65_535, description="Dedicated port of the web UI, which is then served on no other port."
    )
    tls: Tls | None = Field(None, description="Enables TLS for HTTP and gRPC.")
    api_keys: ApiKeys | None = Field(None, description="Enables API-key authentication. By default there is none.")
    allowed_origins: tuple[Origin, ...] = Field(
        (), max_length=64, description="CORS allowed origins, e.g. https://app.example.org, or *."
    )
    metrics_port: int | None = Field(
        None,
        ge=1,
        le=65_535,
        description="Dedicated metrics port, without TLS or authentication. Metrics are then served on no other port.",
    )

    access_log: bool | None = optional(
        "Whether a web app logs each request, and not only those with a status from 500. Default: true."
    )
    tracing: Tracing | None = Field(
        None, description="Export a span for each request and member to an OpenTelemetry collector."
    )
    prediction_log: PredictionLog | None = optional("Log a sample of requests, with each member's output, to Parquet.")
    optional_columns: tuple[Annotated[str, StringConstraints(max_length=1024)], ...] | None = optional(
        "The columns that a request may omit, which are then null. Any other omitted column is an error.",
        min_length=1,
        max_length=4096,
    )
    mlflow_predictions: MlflowPredictions | None = optional(
        "What `/invocations` returns for a classifier: its Label, as MLflow does for scikit-learn's estimators, or the "
        "Probability of its positive class, as for a binary booster. Default: all outputs."
    )

    def contradictions(self, combined: int) -> Iterator[tuple[tuple[str | int, ...], str]]:
        """Yield the path and message of each setting that conflicts with another or the `combined` member count."""
        taken: dict[int, str] = {}
        for name, port in self.ports.items():
            if port in taken:
                yield ("serving", name), f"got {port}, expected another port than that of {taken[port]}"
            taken[port] = name
        if (quorum := self.quorum) is None:
            return
        path = ("serving", "quorum")
        if quorum.min_members > combined:
            got = f"got {quorum.min_members}"
            yield (*path, "minMembers"), f"{got}, expected at most {combined}, the number of combined members"
        if quorum.deadline_ms >= self.timeout_ms:
            got = f"got {quorum.deadline_ms:g}"
            yield (*path, "deadlineMs"), f"{got}, expected less than serving.timeoutMs, {self.timeout_ms:g}"

    @property
    def gateway_count(self) -> int:
        """The number of gateway processes."""
        return self.gateways or 1

    @property
    def ports(self) -> dict[str, int]:
        """The additional ports, by field name."""
        ports = {"grpcPort": self.grpc_port, "metricsPort": self.metrics_port, "pagePort": self.page_port}
        return {name: port for name, port in ports.items() if port}

    @property
    def patience(self) -> float:
        """The batch time in seconds after which a member is considered hung.

        The default is a third of the request timeout: a hung batch is retried once, which leaves the last third for the
        requests behind it. The lower bound avoids killing a process that the kernel merely delayed.
        """
        default_ms = min(max(self.timeout_ms / 3, _MIN_MEMBER_TIMEOUT_MS), MAX_DURATION_MS)
        return (self.member_timeout_ms or default_ms) / 1000
