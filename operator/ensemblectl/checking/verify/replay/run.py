"""Leads through a replay, and reports its outcome."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ensemble_operator.api.manifest import Manifest
from ensemble_operator.manifests.exposure import configure_shard_serving
from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import Listen
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.replay.requests import Request, check_side_effects, is_saved_route, read_requests
from ensemblectl.checking.verify.replay.responses import Response, Service, find_difference
from ensemblectl.clients.gateway.server import auth_headers
from ensemblectl.running.local.models import fetch_missing, members_to_load
from ensemblectl.running.local.offline_plans import plan_check
from ensemblectl.running.local.private_server import to_offline_manifest
from ensemblectl.running.local.runtime_log import LogForwarder, filter_log
from ensemblectl.running.local.serving import RuntimeProcess, find_free_port, local_runtime_config
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import progress

_HOST = "127.0.0.1"
_SHOWN_DIFFERENCES = 10


@dataclass(frozen=True)
class ReplayOptions:
    """The options of `verify --requests`."""

    file: Path
    old_url: str
    allowed: Sequence[str] = ()
    """Patterns of the routes that may have side effects."""
    ignored: Sequence[str] = ()
    """The dotted keys of the parts of JSON bodies that are not compared."""
    tolerance: float | None = None


@dataclass(frozen=True)
class Difference:
    """A request whose responses differ."""

    line: int
    route: str
    cause: str


@dataclass
class ReplayReport:
    """The outcome of a replay."""

    requests: int
    successes: int = 0
    """The requests to which the old service has responded with a status below 400."""
    differences: list[Difference] = field(default_factory=list)

    def to_document(self) -> dict[str, Any]:
        """Return the report as plain values."""
        differences = [vars(difference) for difference in self.differences]
        return {"requests": self.requests, "successes": self.successes, "differences": differences}

    def __str__(self) -> str:
        lines = [f"line {each.line}, {each.route}: {each.cause}" for each in self.differences[:_SHOWN_DIFFERENCES]]
        if len(self.differences) > _SHOWN_DIFFERENCES:
            lines.append(f"and {len(self.differences) - _SHOWN_DIFFERENCES:,} more, which `-o json` lists")
        matches = self.requests - len(self.differences)
        return "\n".join([*lines, f"{matches:,} of {self.requests:,} responses match those of the old service"])


def replay_requests(address: str, options: ReplayOptions) -> ReplayReport:
    """Compare the old service with the app of a manifest, or with the one that runs at a URL.

    Raises:
        EnsembleError: The requests are invalid or not allowed, or a service does not respond.
    """
    old = Service(options.old_url)
    manifest = None if "://" in address else read_manifest(Path(address))
    functions = None if manifest is None else find_functions_options(manifest.ensemble.spec)
    if manifest is not None and (functions is None or functions.app is None):
        raise DataError(f"--requests: {address} is no web app; pass its records with --data")
    requests = read_requests(options.file, functions)
    check_side_effects(requests, functions, options.allowed)
    if manifest is None:
        key = {name.lower(): value for name, value in auth_headers().items()}
        return _compare_services(old, Service(address, key), requests, None, options)
    with _serve_app(manifest) as url:
        # The app may check the host, or build links from it.
        return _compare_services(old, Service(url, {"host": old.host}), requests, functions, options)


@contextmanager
def _serve_app(manifest: Manifest) -> Iterator[str]:
    """Yield the URL of a server on a loopback port, whose writes end with it."""
    planned = plan_check(to_offline_manifest(manifest), ())
    prepared = planned.prepared
    fetch_missing(members_to_load(prepared.ensemble, prepared.digests, planned.plan))
    config = local_runtime_config(prepared, planned.plan, Listen(host=_HOST, port=find_free_port(_HOST)))
    changes = {"metrics_port": find_free_port(_HOST), "page": False, "tracing": None, "drain_ms": 0}
    serving = configure_shard_serving(config.serving).model_copy(update=changes)
    config = config.model_copy(update={"serving": serving})
    with (
        closing(LogForwarder(filter_log)) as log,
        RuntimeProcess(config, log=log.descriptor, tuning=planned.tuning, is_rehearsal=True) as runtime,
    ):
        runtime.wait_until_ready()
        yield runtime.url


def _compare_services(
    old: Service, new: Service, requests: Sequence[Request], functions: FunctionsOptions | None, options: ReplayOptions
) -> ReplayReport:
    report = ReplayReport(len(requests))
    tolerance = tolerances.FP32.relative if options.tolerance is None else options.tolerance
    ignored = [tuple(keys.split(".")) for keys in options.ignored]
    varying = () if functions is None else functions.varying_results
    with progress() as bar:
        task = bar.add_task("replaying", total=len(requests), detail="")
        for request in requests:
            # If the new service is down, the old one is spared the request.
            actual = _rename_origin(new.send(request), new, old)
            expected = old.send(request)
            skipped = [*ignored, *varying] if is_saved_route(request, functions) else ignored
            cause = find_difference(expected, actual, tolerance, skipped)
            if cause is not None:
                report.differences.append(Difference(request.line, request.route, cause))
            report.successes += expected.status < 400
            bar.update(task, advance=1)
    return report


def _rename_origin(response: Response, new: Service, old: Service) -> Response:
    """Return the response with the old service's address in its links."""
    seen_host = new.headers.get("host", new.host)
    own = f"{new.url.partition(':')[0]}://{seen_host}"
    other = f"{old.url.partition(':')[0]}://{old.host}"
    body = response.body.replace(own.encode(), other.encode())
    return replace(response, location=response.location.replace(own, other), body=body)
