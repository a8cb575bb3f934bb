"""Downloads the files of in-place updates in a sidecar, so that the container that runs the models has no credentials.

The server connects to an abstract Unix socket, which only the containers of its pod can reach, and sends one line with
a file's name and digest. It may run a tenant's code, so the sidecar takes the location from the read-only update file.
The sidecar responds with one line once the file is in the shared cache, and holds its lease until the server
disconnects. Disconnecting earlier cancels the download.
"""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.config import ModelSource, RuntimeConfig
from ensemble_runtime.config.rollouts.updates import SIDECARS_VARIABLE, RestartRequiredError, Update, list_version_files
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, is_available_locally
from ensemble_runtime.errors import DigestMismatchError, EnsembleError, ModelUnavailableError

logger = logging.getLogger(__name__)

_MAX_REQUEST_BYTES = 256
_MAX_RESPONSE_BYTES = 2**16
_STARTUP_SECONDS = 120.0
"""The time for a sidecar to start listening. With its small CPU limit, it often starts after the pod is ready."""
_RETRY_SECONDS = 0.1


@contextmanager
def prefetch(name: str, source: ModelSource, cache: Path) -> Iterator[None]:
    """Keep a file in the cache during the block, if a sidecar is responsible for it.

    Args:
        name: Its key in `list_version_files`.

    Raises:
        DigestMismatchError: The file has another digest.
        RestartRequiredError: The sidecar cannot download it. A new pod may, because it reads the Secret again.
    """
    address = json.loads(os.environ.get(SIDECARS_VARIABLE, "{}")).get(name)
    if address is None or is_available_locally(source, cache):
        yield
        return
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as reader:
        try:
            _connect(connection, address)
            connection.sendall(f"{name} {source.sha256}\n".encode())
            exit_code, message = json.loads(reader.readline(_MAX_RESPONSE_BYTES))
        except (OSError, ValueError) as error:
            raise RestartRequiredError(f"container {address} does not respond; check its log") from error
        if exit_code == DigestMismatchError.exit_code:
            raise DigestMismatchError(message)
        if exit_code:
            raise RestartRequiredError(message)
        yield


def _connect(connection: socket.socket, address: str) -> None:
    """Connect to a sidecar, and wait for it if it is still starting."""
    deadline = time.monotonic() + _STARTUP_SECONDS
    while True:
        try:
            connection.connect(f"\0{address}")
            return
        except ConnectionRefusedError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(_RETRY_SECONDS)


def serve_downloads(config: RuntimeConfig, cache: Path, updates: Path, address: str, file: list[str]) -> None:
    """Download the named files whenever the server requests them, until SIGTERM."""
    # A normal exit runs the handlers of the store's client, which can wait for a running download.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    with socket.create_server(f"\0{address}", family=socket.AF_UNIX) as listener:
        logger.info("waiting for updates")
        _Sidecar(config, cache, updates, file).accept_requests(listener)


@dataclass(frozen=True, slots=True)
class _Sidecar:
    config: RuntimeConfig
    cache: Path
    updates: Path
    names: Sequence[str]
    """The files that this sidecar's Secret is for."""

    def accept_requests(self, listener: socket.socket) -> None:
        """Give each request a thread, so that a stalled download does not delay the update that replaces it."""
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=self._handle_request, args=(connection,), daemon=True).start()

    def _handle_request(self, connection: socket.socket) -> None:
        with connection, connection.makefile("rb") as reader, suppress(ConnectionError):
            name, _, digest = reader.readline(_MAX_REQUEST_BYTES).decode(errors="replace").strip().partition(" ")
            try:
                model = self._download(name, digest, connection)
            except EnsembleError as error:
                logger.warning("download failed", extra={"file": name, "error": str(error)})
                _respond(connection, error.exit_code, str(error))
                return
            logger.info("downloaded a file", extra={"file": name, "bytes": model.size})
            try:
                _respond(connection, 0, "")
                reader.read(1)  # returns when the server has taken its own lease
            finally:
                model.release()

    def _download(self, name: str, digest: str, connection: socket.socket) -> FetchedModel:
        def check_connection(_count: int, _total: int | None) -> None:
            closed, _, _ = select.select([connection], [], [], 0)
            if closed:
                raise ModelUnavailableError("the update was withdrawn")

        return fetch(self._find_source(name, digest), self.cache, check_connection)

    def _find_source(self, name: str, digest: str) -> ModelSource:
        update = Update.parse(self.updates.read_bytes())
        for version in filter(None, (update.candidate, update.current)):
            sources = list_version_files(version.apply(self.config))
            if name in self.names and name in sources and sources[name].sha256 == digest:
                return sources[name]
        raise ModelUnavailableError(f"the pod's update has no file '{name}' with sha256 {digest} for this Secret")


def _respond(connection: socket.socket, exit_code: int, message: str) -> None:
    connection.sendall(f"{json.dumps([exit_code, message])}\n".encode())
