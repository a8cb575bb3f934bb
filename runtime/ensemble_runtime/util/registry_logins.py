"""The hosts of OCI registries and the user's stored logins for them, for downloads and uploads alike."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import urllib.parse
from collections.abc import Mapping
from pathlib import Path

from ensemble_runtime.errors import ModelUnavailableError

REPOSITORY_PATTERN = r"oci://(?P<host>[A-Za-z0-9.-]+(:\d+)?)/(?P<repository>[a-z0-9]+(([._/]|__|-+)[a-z0-9]+)*)"
DOCKER_HUB = "registry-1.docker.io"
_DOCKER_HUB_ALIASES = ("docker.io", "index.docker.io", "auth.docker.io")
_CONFIG_VARIABLES = ("DOCKER_AUTH_CONFIG", ".dockerconfigjson")
"""Environment variables that hold a Docker configuration. The second is the key of an image pull Secret."""


def resolve_host(host: str) -> str:
    """Return Docker Hub's registry for the hosts that share its credentials, and any other host unchanged."""
    return DOCKER_HUB if host in _DOCKER_HUB_ALIASES else host


def is_loopback(host: str) -> bool:
    """Return whether a host, with an optional port, is this machine."""
    return re.fullmatch(r"(localhost|127\.0\.0\.1)(:\d+)?", host) is not None


def is_plain_http(host: str) -> bool:
    """Return whether a registry is reached without TLS: on this machine, or by the user's choice."""
    listed = os.environ.get("OCI_INSECURE_REGISTRIES", "").replace(",", " ").split()
    return is_loopback(host) or host in listed


def is_safe_token_service(host: str, url: str) -> bool:
    """Return whether a registry's token service uses TLS, or both may do without it."""
    realm = urllib.parse.urlsplit(url)
    allows_http = is_plain_http(host) and is_plain_http(realm.netloc)
    return realm.scheme == "https" or (realm.scheme == "http" and allows_http)


def read_configurations() -> dict[str, str]:
    """Return the configurations of Docker, and then that of Podman and Buildah, as JSON by their origin."""
    texts = {name: os.environ[name] for name in _CONFIG_VARIABLES if os.environ.get(name)}
    docker_file = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker", "config.json")
    with contextlib.suppress(FileNotFoundError):
        texts[str(docker_file)] = docker_file.read_text(errors="replace")
    podman_file = _locate_podman_logins()
    with contextlib.suppress(FileNotFoundError, PermissionError):  # /run/containers may belong to root
        texts[str(podman_file)] = podman_file.read_text(errors="replace")
    return texts


def _locate_podman_logins() -> Path:
    if file := os.environ.get("REGISTRY_AUTH_FILE"):
        return Path(file)
    if folder := os.environ.get("XDG_RUNTIME_DIR"):
        return Path(folder, "containers", "auth.json")
    return Path(f"/run/containers/{os.getuid()}/auth.json")


def find_credentials(host: str) -> str:
    """Return the Basic authorization header that a configuration holds for a host, or an empty string."""
    for source, text in read_configurations().items():
        try:
            for key, entry in json.loads(text).get("auths", {}).items():
                entry_host = key.split("://")[-1].partition("/")[0]
                if resolve_host(entry_host) == resolve_host(host) and (pair := _read_entry(entry)):
                    return f"Basic {base64.b64encode(pair).decode()}"
        except (ValueError, TypeError, AttributeError):
            raise ModelUnavailableError(f'{source}: invalid; expected {{"auths": {{HOST: {{"auth": ...}}}}}}') from None
    return ""


def _read_entry(entry: Mapping[str, str]) -> bytes:
    """Return ``user:password``, or nothing if a credential helper holds them."""
    if entry.get("password"):
        return f"{entry.get('username', '')}:{entry['password']}".encode()
    return base64.b64decode(entry.get("auth", ""))
