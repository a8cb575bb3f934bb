"""Serves a plan on this machine: configures and supervises the runtime process."""

from __future__ import annotations

import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Self
from urllib.parse import unquote

from ensemble_operator.manifests.gateway_capacity import count_required_gateways, describe_gateway_bottleneck
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner import Plan
from ensemble_runtime.commands.table import SERVE
from ensemble_runtime.config import DeviceKind, Listen, RuntimeConfig, Serving, core_count
from ensemble_runtime.config.capacity.batch_sizes import PROVISIONAL_VARIABLE, Tuning
from ensemble_runtime.config.capacity.sizes import shared_memory_bound
from ensemble_runtime.config.rollouts.updates import SNAPSHOTS_VARIABLE
from ensemble_runtime.config.runtime_config import PRIVATE_VARIABLE, SEPARATE_CALLS_VARIABLE
from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.config.transforms.apps import count_app_workers
from ensemble_runtime.config.transforms.functions import REHEARSAL_VARIABLE
from ensemble_runtime.config.transforms.spec import find_app_options, is_stateful
from ensemble_runtime.data.versions.installed import REPORTED_VARIABLE
from ensemble_runtime.errors import PortTakenError
from ensemblectl.clients.gateway.server import get_json, is_ready
from ensemblectl.clients.host.client import start_subcommand
from ensemblectl.errors import RuntimeEndedError, ServerRefusedError, ServerUnreachableError
from ensemblectl.running.local.devices import count_local_cores
from ensemblectl.running.local.planning import PlanningInput
from ensemblectl.running.local.writes import describe_writes_folder
from ensemblectl.util.manifests.files import GENERATED
from ensemblectl.util.messages import progress

_POLL_SECONDS = 0.05
_GRACE_SECONDS = EXIT_SECONDS + 5
_SIDE_PORT_RANGE = 10_000
"""The side ports of a web app begin at this number and at twice it, below those that Linux gives to clients."""
_MAX_TRIED_PORTS = 100

_MAX_SHARED_MEMORY_BYTES = 2**30
"""Limit on the total shared memory when the number of gateways is chosen automatically."""


class RuntimeProcess:
    """Context manager that runs `ensemble-runtime serve`.

    The child receives SIGTERM when this process dies for any reason. It has its own process group, so that Ctrl-C
    reaches only the CLI, which then shuts it down gracefully.
    """

    def __init__(
        self,
        config: RuntimeConfig,
        *,
        log: int = 2,
        log_level: str = "WARNING",
        updates: Path | None = None,
        tuning: Tuning = Tuning.BEFORE_SERVING,
        is_last: bool = False,
        is_private: bool = False,
        is_rehearsal: bool = False,
        shares_calls: bool = True,
    ) -> None:
        """Start the runtime without waiting for readiness. The port must not be 0.

        Args:
            log: The file descriptor for the runtime's output. In a notebook, `sys.stderr` may have none.
            updates: The file that will hold an `Update`. Its folder also gets copies of each version's local files.
            is_last: See `start_subcommand`.
            is_private: See `PRIVATE_VARIABLE`.
            is_rehearsal: See `REHEARSAL_VARIABLE`.
            shares_calls: See `SEPARATE_CALLS_VARIABLE`.
        """
        self._config = config
        self._cleanup = ExitStack()
        host = config.listen.host
        scheme = "http" if config.serving.tls is None else "https"
        address = f"[{host}]" if ":" in host else host
        self.url = f"{scheme}://{address}:{config.listen.port}"
        metrics_port = config.serving.metrics_port
        self._status_url = f"http://{address}:{metrics_port}" if metrics_port else self.url
        """The metrics port needs no API key, and no web app can shadow it."""

        arguments = [] if updates is None else ["--updates", str(updates)]
        variables = {REPORTED_VARIABLE: "1", **describe_writes_folder(config)}
        if updates is not None:
            variables[SNAPSHOTS_VARIABLE] = str(updates.with_name("snapshots"))
        elif _is_from_save(config):
            snapshots = tempfile.TemporaryDirectory(prefix="ensemblectl-")
            variables[SNAPSHOTS_VARIABLE] = self._cleanup.enter_context(snapshots)
        if is_private:
            variables[PRIVATE_VARIABLE] = "1"
        if is_rehearsal:
            variables[REHEARSAL_VARIABLE] = "1"
        if not shares_calls:
            variables[SEPARATE_CALLS_VARIABLE] = "1"
        # Tuning later would replace the workers, and any route of a web app may keep state in them.
        if tuning.value is not None and not is_stateful(config) and find_app_options(config) is None:
            variables[PROVISIONAL_VARIABLE] = tuning.value
        stop_seconds = config.serving.drain_ms / 1000 + _GRACE_SECONDS
        subcommand = start_subcommand(
            SERVE,
            config,
            *arguments,
            output=log,
            log=log,
            log_level=log_level,
            variables=variables,
            stop_seconds=stop_seconds,
            is_last=is_last,
        )
        self._process = self._cleanup.enter_context(subcommand)

    def __enter__(self) -> Self:
        """Return the running process."""
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the runtime."""
        self.stop()

    def wait_until_ready(self, *, quiet: bool = False, on_loading: Callable[[], None] = lambda: None) -> None:
        """Wait until every member has a cell, showing the number of ready cells unless `quiet`.

        `on_loading` is called at each poll once a cell has begun to load its model.

        Raises:
            RuntimeEndedError: The runtime exited first.
        """
        total = len(self._config.cells)
        with progress(quiet=quiet) as bar:
            task = bar.add_task("loading", total=total, detail=f"0 of {total} cells")
            while not is_ready(self._status_url, own=True):
                if (code := self._process.wait(0)) is not None:
                    raise RuntimeEndedError(code)
                states = _list_cell_states(self._status_url)
                if any(state != "Starting" for state in states):
                    on_loading()
                ready = states.count("Ready")
                bar.update(task, completed=ready, detail=f"{ready} of {total} cells")
                time.sleep(_POLL_SECONDS)

    def wait(self, seconds: float | None = None) -> bool:
        """Wait for the runtime to exit, and return whether it has.

        Raises:
            RuntimeEndedError: The exit code is not 0.
        """
        code = self._process.wait(seconds)
        if code:
            raise RuntimeEndedError(code)
        return code is not None

    def read_statistics(self) -> Any:
        """Return the model's statistics.

        Raises:
            ServerUnreachableError: The connection failed.
            ServerRefusedError: The API key is missing or wrong.
        """
        return get_json(self._status_url, "/v2/models/stats", own=True)["model_stats"][0]

    def stop(self) -> None:
        """Send SIGTERM and wait; kill the runtime after the drain time plus a grace period, or on Ctrl-C."""
        self._cleanup.close()


def _is_from_save(config: RuntimeConfig) -> bool:
    """Return whether the next `save` would replace the files, which a restarted worker reads again."""
    for member in config.members:
        path = Path(unquote(member.model.uri.removeprefix("file://")))
        if member.model.uri.startswith("file://") and (path.parent.parent / GENERATED).exists():
            return True
    return False


def require_free_port(host: str, port: int) -> None:
    """Reject a port that is in use, since the other server could be mistaken for the runtime.

    Raises:
        PortTakenError: The address is in use or is not local.
    """
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        raise PortTakenError(f"cannot listen on {host}:{port}: {error.strerror}; choose another --port") from error


@contextmanager
def raise_on_sigterm() -> Iterator[None]:
    """Turn SIGTERM into a `Terminated` exception in the main thread, so that cleanup code runs."""
    before = signal.signal(signal.SIGTERM, _raise_terminated)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


class Terminated(BaseException):
    """The process received SIGTERM."""


def _raise_terminated(*_: Any) -> None:
    raise Terminated


def _list_cell_states(url: str) -> list[str]:
    try:
        model = get_json(url, "/v2/models/stats", own=True)["model_stats"][0]
        return [cell["state"] for cell in model["cells"]]
    except (ServerUnreachableError, ServerRefusedError, LookupError, TypeError):  # it may require an API key
        return []


def local_runtime_config(
    prepared: PlanningInput, plan: Plan, listen: Listen, *, is_binary: bool = False
) -> RuntimeConfig:
    """Build the runtime configuration; unless the manifest sets `gateways`, `count_required_gateways` derives it."""
    config = build_local_config(prepared.ensemble, prepared.digests, plan, listen)
    if find_app_options(config) is not None:
        config = config.model_copy(update={"serving": _add_own_ports(config.serving, listen)})
    needed = count_required_gateways(prepared.ensemble.spec, plan, is_binary=is_binary)
    has_fixed_workers = is_stateful(config) or count_app_workers(config) is not None
    if needed == 1 or config.serving.gateways is not None or has_fixed_workers:  # each gateway needs a worker
        return config
    gateways = min(needed, _spare_cores(plan), _MAX_SHARED_MEMORY_BYTES // shared_memory_bound(config))
    if gateways <= 1:
        return config
    return config.model_copy(update={"serving": config.serving.model_copy(update={"gateways": gateways})})


def _add_own_ports(serving: Serving, listen: Listen) -> Serving:
    """Give the metrics and the web UI ports of their own, because the HTTP port is a web app's."""
    metrics_port, page_port = _find_side_ports(listen.host, listen.port)
    ports = {"metrics_port": serving.metrics_port or metrics_port}
    if serving.page:
        ports["page_port"] = serving.page_port or page_port
    return serving.model_copy(update=ports)


@cache
def _find_side_ports(host: str, main_port: int) -> tuple[int, int]:
    """Return the ports of the metrics and the web UI, such as 18000 and 28000 for 8000.

    Each start gets the same, unless they are taken. They stay for a server, or each new version would need a restart.
    """
    first = _SIDE_PORT_RANGE + main_port % _SIDE_PORT_RANGE
    return _find_next_port(host, first, main_port), _find_next_port(host, first + _SIDE_PORT_RANGE, main_port)


def _find_next_port(host: str, first: int, main_port: int) -> int:
    for port in range(first, first + _MAX_TRIED_PORTS):
        with suppress(PortTakenError):
            require_free_port(host, port)
            if port != main_port:
                return port
    raise PortTakenError(f"cannot listen on {host}:{first} or the next ports; set serving.metricsPort and pagePort")


def describe_gateway_limit(prepared: PlanningInput, plan: Plan) -> str | None:
    """Return a message if the gateways limit the plan's throughput, otherwise None."""
    gateways = local_runtime_config(prepared, plan, Listen()).serving.gateway_count
    return describe_gateway_bottleneck(prepared.ensemble.spec, plan, gateways)


def _spare_cores(plan: Plan) -> int:
    """Count the local cores that neither the plan's cells nor the combiner use."""
    cores = count_local_cores()
    return cores - sum(core_count(d.type) if d.kind is DeviceKind.CPU else 1 for d in plan.devices) - 1


def find_free_port(host: str) -> int:
    """Return a port that is currently free."""
    with socket.socket() as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])
