"""Docker's token flow for OCI registries, and their error messages, for downloads and uploads alike.

The caller sends the requests, so that a token service is reached with the same proxy, certificate authorities and
retries as its registry.
"""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass

from ensemble_runtime.util.logs import redact_passwords
from ensemble_runtime.util.registry_logins import ANONYMOUS, Login, find_login, is_plain_http, resolve_host

FORM_HEADERS = {"Content-Type": "application/x-www-form-urlencoded"}
_CLIENT_ID = "ensembles"
_MAX_REASON_LENGTH = 400
_BEARER = re.compile(r"(?:^|,)\s*bearer\b(.*)", re.IGNORECASE)
_PARAMETER = re.compile(r'\b(\w+)=(?:"([^"]*)"|([^\s,]*))')
_JSON_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


class TokenError(Exception):
    """A registry's challenge or its token service is unusable. The message lacks the URI."""


@dataclass(frozen=True, repr=False)
class TokenRequest:
    """A request to a token service."""

    url: str
    authorization: str = ""
    form: bytes | None = None
    """The body of a POST request, which must follow no redirect. Without it, the method is GET."""


class Authenticator:
    """Answers the challenges of one repository with the user's login."""

    def __init__(self, host: str, repository: str, send: Callable[[TokenRequest], bytes], *, for_push: bool) -> None:
        """`send` returns the body of a successful response, and raises the caller's own error for any other."""
        self._host = host
        self._repository = repository
        self._send = send
        self._for_push = for_push
        # As in Docker, the challenge's scope is ignored. Some registries grant nothing for a new repository unless
        # the request includes `push`, and others reject a write with a pull token without a new challenge.
        self._scope = f"repository:{repository}:{'pull,push' if for_push else 'pull'}"
        self._secrets: set[str] = set()
        self.untrusted_service = ""
        """The host of a token service from which the login was withheld."""

    def authorize(self, challenge: str) -> str:
        """Return the Authorization header for a Basic or Bearer challenge. It is empty if there is no login.

        Raises:
            TokenError: The token service has no TLS, or returns no token.
            ModelUnavailableError: A Docker configuration is invalid.
        """
        login = find_login(self._host, self._repository)  # each time, because a helper renews its passwords
        self._secrets |= {login.password, login.identity_token, login.basic_authorization.removeprefix("Basic ")}
        bearer = _BEARER.search(challenge)
        if bearer is None:
            return login.basic_authorization
        token = login.registry_token or self._fetch_token(_parse_parameters(bearer[1]), login)
        if not re.fullmatch(r"[!-~]+", token):
            raise TokenError("the registry's token service returned no token; check the host")
        self._secrets.add(token)
        return f"Bearer {token}"

    def quote_reason(self, body: bytes) -> str:
        """Return the reason in the body of an error response as ` (REASON)`, or nothing if it has none."""
        reason = _parse_reason(body)
        for secret in sorted(filter(None, self._secrets), key=len, reverse=True):
            reason = reason.replace(secret, "***")
        reason = redact_passwords(reason[: 10 * _MAX_REASON_LENGTH])
        reason = re.sub(r"\?\S+=\S+", "", reason)  # the query of an upload's URL may hold a signature
        printable = "".join(character if character.isprintable() else " " for character in reason)
        line = " ".join(printable.split())[:_MAX_REASON_LENGTH]
        return f" ({line})" if line else ""

    def _fetch_token(self, parameters: dict[str, str], login: Login) -> str:
        realm = _parse_realm(self._host, parameters.get("realm", ""))
        if not self._can_receive_login(realm.netloc, login):
            self.untrusted_service = realm.netloc
            login = ANONYMOUS
        fields = {"service": parameters.get("service", ""), "scope": self._scope}
        if login.identity_token:
            fields |= {"grant_type": "refresh_token", "refresh_token": login.identity_token, "client_id": _CLIENT_ID}
            request = TokenRequest(realm.geturl(), form=urllib.parse.urlencode(fields).encode())
        else:
            query = "&".join(filter(None, (realm.query, urllib.parse.urlencode(fields))))
            request = TokenRequest(realm._replace(query=query).geturl(), login.basic_authorization)
        response = self._send(request)
        with contextlib.suppress(*_JSON_ERRORS):
            document = json.loads(response)
            token = document.get("token") or document["access_token"]
            return token if isinstance(token, str) else ""
        return ""

    def _can_receive_login(self, service: str, login: Login) -> bool:
        """Return whether a token service gets the registry's login.

        A push trusts the service that its destination names, as Docker does. A download also answers the challenges
        of hosts that it was redirected to, so the user must have stored the same login for the service.
        """
        if self._for_push or login == ANONYMOUS or resolve_host(service) == self._host:
            return True
        return find_login(service, self._repository) == login


def _parse_parameters(text: str) -> dict[str, str]:
    parameters: dict[str, str] = {}
    for name, quoted, plain in _PARAMETER.findall(text):
        parameters.setdefault(name.lower(), quoted or plain)  # later ones belong to other challenges
    return parameters


def _parse_realm(host: str, url: str) -> urllib.parse.SplitResult:
    """Return the URL of a token service if it uses TLS, or if both it and the registry may do without."""
    with contextlib.suppress(ValueError):
        realm = urllib.parse.urlsplit(url)
        allows_http = is_plain_http(host) and is_plain_http(realm.netloc)
        if realm.scheme == "https" or (realm.scheme == "http" and allows_http):
            return realm
    raise TokenError("the registry names no HTTPS token service; check the host")


def _parse_reason(body: bytes) -> str:
    """Return the messages of an error in the format of the OCI specification, of OAuth 2, or of Docker Hub."""
    reasons = []
    with contextlib.suppress(*_JSON_ERRORS):
        document = json.loads(body)
        for error in document.get("errors") or [document]:
            parts = [error.get(key) for key in ("code", "error", "message", "error_description", "detail", "details")]
            reasons.append(": ".join(part for part in parts if part and isinstance(part, str)))
    return "; ".join(filter(None, reasons))
