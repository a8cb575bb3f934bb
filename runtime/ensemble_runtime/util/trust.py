"""Makes all HTTP clients of a process and of its children trust private certificate authorities.

The clients' variables replace the public authorities instead of adding to them, so they get a combined bundle.
"""

from __future__ import annotations

import os
from pathlib import Path

from ensemble_runtime.util.memory_files import create_memory_file

CERTIFICATES_VARIABLE = "ENSEMBLES_CA_CERTIFICATES"
"""The private authorities, in PEM."""
BUNDLE_VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH")


def trust_private_authorities() -> None:
    """Point the clients to the bundle. Call this before aiohttp is imported, which loads the authorities at once."""
    private = os.environ.pop(CERTIFICATES_VARIABLE, "")  # children inherit the bundle instead
    if not private:
        return
    import ssl

    # A storage Secret or a derived image may name bundles of its own.
    bundles = {ssl.get_default_verify_paths().cafile, *map(os.environ.get, BUNDLE_VARIABLES)}
    trusted = [Path(bundle).read_bytes() for bundle in bundles if bundle and Path(bundle).is_file()]
    # The file is in memory, because a sidecar has no writable directory that the models' container cannot write too.
    descriptor = create_memory_file("ca-bundle")
    with os.fdopen(descriptor, "wb", closefd=False) as file:
        file.write(b"\n".join([*trusted, private.encode(), b""]))
    for variable in BUNDLE_VARIABLES:
        os.environ[variable] = f"/proc/{os.getpid()}/fd/{descriptor}"
