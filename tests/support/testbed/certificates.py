"""Certificates for servers of the tests, each its own authority."""

from __future__ import annotations

import subprocess
from pathlib import Path


def certificate(folder: Path, name: str, *alternatives: str, extension: str = "") -> tuple[Path, Path]:
    """A new certificate and its key, in the same two files of the folder each time.

    Args:
        folder: It is made if there is none.
        name: Of the server.
        alternatives: Names and addresses besides, e.g. ``IP:127.0.0.1``.
        extension: Another X.509 extension.
    """
    folder.mkdir(exist_ok=True)
    files = folder / "tls.crt", folder / "tls.key"
    fresh = [file.with_suffix(f"{file.suffix}.new") for file in files]
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    command += ["-subj", f"/CN={name}", "-out", str(fresh[0]), "-keyout", str(fresh[1])]
    if alternatives:
        command += ["-addext", f"subjectAltName={','.join(alternatives)}"]
    if extension:
        command += ["-addext", extension]
    subprocess.run(command, check=True, capture_output=True)
    for new, file in zip(fresh, files, strict=True):
        new.replace(file)
    return files
