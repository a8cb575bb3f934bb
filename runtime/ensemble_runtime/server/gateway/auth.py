"""API-key authentication and TLS certificates, both reloaded when their files change."""

from __future__ import annotations

import logging
import re
import ssl
from collections.abc import Iterable, Mapping
from functools import partial
from hashlib import sha256
from pathlib import Path

from ensemble_runtime.config import ApiKeys, Tls
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.server.gateway.errors import unauthorized
from ensemble_runtime.server.shm.gateway_tables import ClientTable, SharedCounters

_NAME_PATTERN = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_KEY_PATTERN = re.compile(r"[\x21-\x7e]{8,4096}")
_BEARER_PREFIX = b"bearer "

logger = logging.getLogger(__name__)


class FileWatcher:
    """Detects changes to files and to the contents of directories, ignoring dotfiles."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._paths = tuple(map(Path, paths))
        self._previous = self._snapshot()

    def has_changed(self) -> bool:
        """Return whether a file changed since the last call. Follows symlinks, which mounted Secrets use."""
        before, self._previous = self._previous, self._snapshot()
        return before != self._previous

    def _snapshot(self) -> frozenset[tuple[str, int, int, int]]:
        return frozenset(_stat_file(file) for path in self._paths for file in list_files(path))


def list_files(path: Path) -> list[Path]:
    """Return the files in a directory, or `path` itself if it is not a directory."""
    if not path.is_dir():
        return [path]
    return sorted(file for file in path.iterdir() if not file.name.startswith(".") and file.is_file())


def _stat_file(file: Path) -> tuple[str, int, int, int]:
    try:
        found = file.stat()
    except OSError:  # the file is being replaced
        return str(file), 0, 0, 0
    return str(file), found.st_ino, found.st_mtime_ns, found.st_size


class ApiClient:
    """The holder of an API key, with request counts summed over all gateways."""

    __slots__ = ("_in_flight", "_requests", "_slot", "max_requests", "name")

    def __init__(self, name: str, max_requests: int | None, table: ClientTable | None = None, gateway: int = 0) -> None:
        """`table` shares the counts between gateways. Without it, each gateway counts separately."""
        self.name = name
        self.max_requests = max_requests
        line = None if table is None else table.of(name)
        shared = None if line is None else table
        self._slot = line or 0
        self._requests = SharedCounters(shared.requests, gateway) if shared else SharedCounters.alone(1)
        self._in_flight = SharedCounters(shared.in_flight, gateway) if shared else SharedCounters.alone(1)

    @property
    def requests(self) -> int:
        """The total number of requests."""
        return self._requests.total(self._slot)

    @property
    def in_flight(self) -> int:
        """The number of requests in flight."""
        return self._in_flight.total(self._slot)

    @property
    def is_over_limit(self) -> bool:
        """Whether the client exceeds its concurrency limit."""
        return self.max_requests is not None and self.in_flight > self.max_requests

    def begin(self) -> None:
        """Count the start of a request."""
        self._requests.own[self._slot] += 1
        self._in_flight.own[self._slot] += 1

    def end(self) -> None:
        """Count the end of a request."""
        self._in_flight.own[self._slot] -= 1


class ApiKeyStore:
    """Maps API keys to clients. Only digests are stored, so lookup timing reveals nothing about the keys."""

    def __init__(self, keys: ApiKeys, table: ClientTable | None = None, gateway: int = 0) -> None:
        """Load the keys. There may be none, so that a gateway can restart after the last one was revoked.

        Raises:
            ManifestError: The keys cannot be read.
        """
        if keys.file is None:
            raise ManifestError("serving.apiKeys: expected `file`; secretName works only in a cluster")
        self._path = Path(keys.file)
        self._create_client = partial(ApiClient, max_requests=keys.max_requests, table=table, gateway=gateway)
        self._files = FileWatcher([keys.file])
        self.by_name: dict[str, ApiClient] = {}
        self._by_digest: dict[bytes, ApiClient] = {}
        self._set_keys(self._read())

    def authenticate(self, authorization: bytes | None) -> ApiClient:
        """Return the client for an Authorization header.

        Raises:
            RequestError: The key is missing or unknown.
        """
        if (client := self.find(authorization)) is None:
            raise unauthorized(has_key=authorization is not None)
        return client

    def find(self, authorization: bytes | None) -> ApiClient | None:
        """Return the client for an Authorization header, or None."""
        header = authorization or b""
        if header[: len(_BEARER_PREFIX)].lower() != _BEARER_PREFIX:
            return None
        return self._by_digest.get(sha256(header[len(_BEARER_PREFIX) :].strip()).digest())

    def refresh(self) -> bool:
        """Reload the keys if their files changed, and return whether it did. Invalid files keep the current keys."""
        if not self._files.has_changed():
            return False
        try:
            keys = self._read()
        except ManifestError as error:
            logger.error("cannot reload the API keys, so the current ones stay valid: %s", error)
            return False
        self._set_keys(keys)
        if keys:
            logger.info("loaded the API keys of %d clients", len(keys))
        else:
            logger.warning("%s contains no API key, so every request is rejected", self._path)
        return True

    def _read(self) -> dict[str, str]:
        return read_keys(self._path, allow_empty=True) if self._path.exists() else {}

    def _set_keys(self, keys: Mapping[str, str]) -> None:
        self.by_name = {name: self.by_name.get(name) or self._create_client(name) for name in keys}
        self._by_digest = {sha256(key.encode()).digest(): self.by_name[name] for name, key in keys.items()}


def read_keys(path: Path, *, allow_empty: bool = False) -> dict[str, str]:
    """Read keys by client name from a file of NAME=KEY lines, or from a directory such as a mounted Secret.

    Raises:
        ManifestError: The keys are unreadable or malformed. The message never contains a key.
    """
    try:
        if path.is_dir():
            entries = [(file.name, file.read_text("utf-8-sig").strip(), file.name) for file in list_files(path)]
        else:
            entries = _parse_key_lines(path.read_text("utf-8-sig"))
    except (OSError, UnicodeDecodeError) as error:
        raise ManifestError(f"serving.apiKeys: cannot read keys from {path}: {type(error).__name__}") from None
    found: dict[str, str] = {}
    for name, key, where in entries:
        if not _NAME_PATTERN.fullmatch(name):
            raise ManifestError(
                f"serving.apiKeys: {path}, {where}: expected NAME=KEY, with letters, digits, . _ or - in NAME"
            )
        if not _KEY_PATTERN.fullmatch(key):
            raise ManifestError(f"serving.apiKeys: {path}, {where}: expected a key of at least 8 characters, no spaces")
        if name in found or key in found.values():
            raise ManifestError(f"serving.apiKeys: {path}, {where}: duplicate name or key")
        found[name] = key
    if not found and not allow_empty:
        raise ManifestError(f"serving.apiKeys: {path} contains no key; add a line NAME=KEY")
    return found


def _parse_key_lines(text: str) -> list[tuple[str, str, str]]:
    """Return the name, unquoted key and location of each line, skipping blank lines and comments."""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            name, _, key = line.partition("=")
            key = key.strip()
            quoted = len(key) > 1 and key[0] == key[-1] and key[0] in "\"'"
            found.append((name.strip(), key[1:-1] if quoted else key, f"line {number}"))
    return found


class ServerCertificate:
    """The TLS certificate and private key for HTTPS and gRPC."""

    def __init__(self, tls: Tls) -> None:
        """Load the certificate and key.

        Raises:
            ManifestError: The files are unreadable or do not match.
        """
        if tls.certificate_file is None or tls.key_file is None:
            raise ManifestError("serving.tls: expected certificateFile and keyFile; secretName needs a cluster")
        self._certificate, self._key = tls.certificate_file, tls.key_file
        self._files = FileWatcher([self._certificate, self._key])
        self.https = self._create_context()
        """The HTTPS context, which is updated in place on renewal."""
        self.pem = self._read_pem()
        """The key and certificate chain for grpcio. Renewal replaces the tuple."""

    def refresh(self) -> bool:
        """Reload changed files for new connections, and return whether it did. Invalid files are ignored."""
        if not self._files.has_changed():
            return False
        try:
            self._create_context()
        except ManifestError as error:
            logger.error("cannot reload the TLS certificate, so the current one stays in use: %s", error)
            return False
        self.https.load_cert_chain(self._certificate, self._key, password="")
        self.pem = self._read_pem()
        logger.info("reloaded the TLS certificate")
        return True

    def _read_pem(self) -> tuple[bytes, bytes]:
        return Path(self._key).read_bytes(), Path(self._certificate).read_bytes()

    def _create_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        try:
            # Without an explicit password, OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(self._certificate, self._key, password="")
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or type(error).__name__
            names = f"{self._certificate} and {self._key}"
            raise ManifestError(f"serving.tls: cannot load {names}: {reason}") from None
        return context
