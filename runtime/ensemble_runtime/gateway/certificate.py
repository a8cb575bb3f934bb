"""The server's certificate: for HTTPS and gRPC, renewed while both run."""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

from ensemble_runtime.config import Tls
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.gateway.changed_files import FileWatcher

logger = logging.getLogger(__name__)


class ServerCertificate:
    """A certificate with its key, as files."""

    def __init__(self, tls: Tls) -> None:
        """Read them.

        Raises:
            ManifestError: They cannot be read, or do not belong together.
        """
        if tls.certificate_file is None or tls.key_file is None:
            raise ManifestError("serving.tls: expected certificateFile and keyFile; Secrets are only for a cluster")
        self._certificate, self._key = tls.certificate_file, tls.key_file
        self._files = FileWatcher([self._certificate, self._key])
        self.https = self._loaded("http/1.1")
        """It stays the same one when the files are renewed."""
        self.grpc = self._loaded("h2")
        """The same for gRPC."""
        self.pem = self._read()
        """Key and certificates, as grpcio takes them; another pair after each renewal."""

    def refresh(self) -> bool:
        """Serve new connections with the files as they are now; whether they are others. Faulty ones change nothing."""
        if not self._files.changed():
            return False
        try:
            self._loaded("http/1.1")
        except ManifestError as error:
            logger.error("the certificate stays as it was: %s", error)
            return False
        for context in (self.https, self.grpc):
            context.load_cert_chain(self._certificate, self._key, password="")
        self.pem = self._read()
        logger.info("the certificate was renewed")
        return True

    def _read(self) -> tuple[bytes, bytes]:
        return Path(self._key).read_bytes(), Path(self._certificate).read_bytes()

    def _loaded(self, protocol: str) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols([protocol])
        try:
            # Without a password given here, OpenSSL would ask for that of an encrypted key on the terminal.
            context.load_cert_chain(self._certificate, self._key, password="")
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or type(error).__name__
            names = f"{self._certificate} and {self._key}"
            raise ManifestError(f"serving.tls: cannot serve with {names}: {reason}") from None
        return context
