"""The hosts of OCI registries and the user's stored logins for them, for downloads and uploads alike."""

from __future__ import annotations

import base64
import contextlib
import json
import logging
import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from ensemble_runtime.errors import ModelUnavailableError

REPOSITORY_PATTERN = r"oci://(?P<host>[A-Za-z0-9.-]+(:\d+)?)/(?P<repository>[a-z0-9]+(([._/]|__|-+)[a-z0-9]+)*)"
_DOCKER_HUB = "registry-1.docker.io"
_DOCKER_HUB_LOGIN = "https://index.docker.io/v1/"
"""The name under which `docker login` stores the credentials of Docker Hub."""
_DOCKER_HUB_ALIASES = ("docker.io", "index.docker.io", "auth.docker.io")
_CONFIG_VARIABLES = ("DOCKER_AUTH_CONFIG", ".dockerconfigjson")
"""Environment variables that hold a Docker configuration. The second is the key of an image pull Secret."""
_IDENTITY_TOKEN_USER = "<token>"  # noqa: S105
"""The user name by which a credential helper marks its secret as an identity token."""
_HELPER_SECONDS = 120
"""A helper may wait for the user to unlock a keychain."""

_Value = TypeVar("_Value")

logger = logging.getLogger(__name__)


@dataclass(frozen=True, repr=False)
class Login:
    """The credentials for one registry. All fields are empty for anonymous access."""

    user: str = ""
    password: str = ""
    identity_token: str = ""
    """An OAuth 2 refresh token, which the token service exchanges for an access token."""
    registry_token: str = ""
    """An access token, which the registry accepts as it is."""

    @property
    def basic_authorization(self) -> str:
        """The Authorization header, or an empty string if there is no password."""
        pair = f"{self.user}:{self.password}".encode(errors="surrogateescape")
        has_password = bool(self.password or (self.user and not self.identity_token))  # a user name may be an API key
        return f"Basic {base64.b64encode(pair).decode()}" if has_password else ""


ANONYMOUS = Login()


def resolve_host(host: str) -> str:
    """Return Docker Hub's registry for the hosts that share its credentials, and any other host unchanged."""
    return _DOCKER_HUB if host in _DOCKER_HUB_ALIASES else host


def is_loopback(host: str) -> bool:
    """Return whether a host, with an optional port, is this machine."""
    return re.fullmatch(r"(localhost|127\.0\.0\.1)(:\d+)?", host) is not None


def is_plain_http(host: str) -> bool:
    """Return whether a registry is reached without TLS: on this machine, or by the user's choice."""
    listed = os.environ.get("OCI_INSECURE_REGISTRIES", "").replace(",", " ").split()
    return is_loopback(host) or host in listed


def _read_configurations() -> dict[str, str]:
    """Return the configurations of Docker, and then those of Podman and Buildah, as JSON by their origin."""
    texts = {name: os.environ[name] for name in _CONFIG_VARIABLES if os.environ.get(name)}
    docker_file = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker", "config.json")
    with contextlib.suppress(FileNotFoundError):
        texts[str(docker_file)] = docker_file.read_text(errors="replace")
    for podman_file in _list_podman_files():
        with contextlib.suppress(FileNotFoundError, PermissionError):  # /run/containers may belong to root
            texts[str(podman_file)] = podman_file.read_text(errors="replace")
    return texts


def _list_podman_files() -> list[Path]:
    """Return the files of containers-auth.json(5). Podman writes the first on Linux, and the second on macOS."""
    if file := os.environ.get("REGISTRY_AUTH_FILE"):
        return [Path(file)]
    runtime_file = Path(f"/run/containers/{os.getuid()}/auth.json")
    if runtime_folder := os.environ.get("XDG_RUNTIME_DIR"):
        runtime_file = Path(runtime_folder, "containers", "auth.json")
    config_folder = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return [runtime_file, Path(config_folder, "containers", "auth.json")]


def find_login(host: str, repository: str = "") -> Login:
    """Return the login for a host's repository from the first configuration that has one.

    Raises:
        ModelUnavailableError: A configuration is invalid.
    """
    for source, text in _read_configurations().items():
        try:
            login = _read_login(text, resolve_host(host), repository)
        except (ValueError, TypeError, AttributeError, RecursionError):
            raise ModelUnavailableError(f'{source}: invalid; expected {{"auths": {{HOST: {{"auth": ...}}}}}}') from None
        if login != ANONYMOUS:
            return login
    return ANONYMOUS


def _read_login(text: str, host: str, repository: str) -> Login:
    """Search a configuration in Docker's order: the host's helper or else the default one, and then `auths`."""
    configuration = json.loads(text)
    helpers = _select_entries(configuration.get("credHelpers") or {}, host, repository)
    helper = helpers[0] if helpers else configuration.get("credsStore")  # an empty name selects `auths`
    if helper and (login := _run_helper(helper, host)) != ANONYMOUS:
        return login
    for entry in _select_entries(configuration.get("auths") or {}, host, repository):
        if (login := _parse_entry(entry)) != ANONYMOUS:
            return login
    return ANONYMOUS


def _select_entries(entries: Mapping[str, _Value], host: str, repository: str) -> list[_Value]:
    """Return the values for a host, beginning with the most specific key for the repository.

    Podman has a key for each namespace. Docker ignores a key's path, so the host's other keys count too, but last.
    """
    specificity = {}
    for key in sorted(entries, key=lambda key: key != host):
        key_host, _, path = key.split("://")[-1].rstrip("/").partition("/")
        if resolve_host(key_host) != host:
            continue
        if f"{repository}/".startswith(f"{path}/"):
            specificity[key] = len(path)
        elif not path or "://" in key:
            specificity[key] = 0
        else:
            specificity[key] = -1
    return [entries[key] for key in sorted(specificity, key=lambda key: -specificity[key])]


def _parse_entry(entry: Mapping[str, str]) -> Login:
    user, password = entry.get("username") or "", entry.get("password") or ""
    if not password:
        pair = base64.b64decode(entry.get("auth") or "").decode(errors="surrogateescape")
        user, _, password = pair.partition(":")
    tokens = [str(entry.get(key) or "") for key in ("identitytoken", "registrytoken")]
    return Login(str(user), str(password), *tokens)


def _run_helper(name: str, host: str) -> Login:
    """Return the login that a credential helper holds. A failure is only logged, because a registry may be public."""
    if not re.fullmatch(r"[\w.-]+", name):  # with a slash, it would be a path instead of a program on the PATH
        raise ValueError
    program = f"docker-credential-{name}"
    server = _DOCKER_HUB_LOGIN if host == _DOCKER_HUB else host
    try:
        # Its standard error stays ours, as with Docker: helpers print there how to log in again.
        finished = subprocess.run(
            [program, "get"], input=server.encode(), stdout=subprocess.PIPE, timeout=_HELPER_SECONDS
        )
        if b"credentials not found" in finished.stdout:
            return ANONYMOUS
        finished.check_returncode()
        response = json.loads(finished.stdout)
        user, secret = str(response["Username"]), str(response["Secret"])
    except (OSError, subprocess.SubprocessError, ValueError, LookupError, TypeError) as error:
        reason = getattr(error, "strerror", None) or type(error).__name__  # the output may hold a secret
        logger.warning("%s returned no login (%s); check `echo %s | %s get`", program, reason, server, program)
        return ANONYMOUS
    return Login(identity_token=secret) if user == _IDENTITY_TOKEN_USER else Login(user, secret)
