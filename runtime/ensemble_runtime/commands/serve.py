"""The subcommand `serve`: checks a configuration's files and devices, and runs the supervisor with the gateway.

This module does not import the HTTP server. The supervisor does so while its first children load the models.
"""

from __future__ import annotations

import gc
import resource
from importlib import import_module
from pathlib import Path

from ensemble_runtime.config import RuntimeConfig, Serving
from ensemble_runtime.errors import ModelEvictedError, ModelNotCachedError
from ensemble_runtime.models.devices import discovery
from ensemble_runtime.server.gateway.auth import ApiKeyStore, ServerCertificate, read_keys
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.supervise import supervisor
from ensemble_runtime.server.supervise.listeners import Listeners


def serve_config(config: RuntimeConfig, cache: Path, fetched: bool, updates: Path | None, **_: object) -> int:
    """Serve until stopped, and return the exit code."""
    # Containers start with a soft limit of 1,024 descriptors, too few for many members or clients.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    validate_serving_files(config.serving)
    config = config.model_copy(
        update={"devices": discovery.resolve_slots(config.devices, discovery.required_memory(config))}
    )
    try:
        return supervisor.run(config, cache, _run_gateway, updates, _import_gateway)
    except ModelNotCachedError as error:
        if not fetched:
            raise
        raise ModelEvictedError(f"evicted from the cache after it was fetched: {error}") from error


def validate_serving_files(serving: Serving) -> None:
    """Fail early on problems that would otherwise crash-loop the gateway.

    Raises:
        ManifestError: The certificate or the API keys cannot be read, or the prediction log cannot be written.
        ModuleNotFoundError: The tracing packages are not installed.
    """
    if serving.tls is not None:
        ServerCertificate(serving.tls)
    if serving.api_keys is not None:
        ApiKeyStore(serving.api_keys)
        read_keys(Path(serving.api_keys.file or ""))  # a server does not start without any key
    if serving.tracing is not None:
        import_module("opentelemetry.exporter.otlp.proto.http")
    if serving.prediction_log is not None:
        from ensemble_runtime.data.storage.upload import check_destination  # fsspec is imported on demand

        check_destination(serving.prediction_log.uri)


def _import_gateway() -> None:
    """Prepare in the supervisor what all gateways share, so that one restarts within milliseconds."""
    import_module("ensemble_runtime.server.gateway.server")
    gc.freeze()  # the collector would otherwise write into the shared pages


def _run_gateway(arena: Arena, doorbells: Doorbells, listeners: Listeners, gateway: int) -> int:
    from ensemble_runtime.server.gateway.server import serve_until_stopped

    return serve_until_stopped(arena, doorbells, listeners, gateway)
