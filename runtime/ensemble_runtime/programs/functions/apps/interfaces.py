"""Calls a WSGI app as gunicorn does, and an ASGI app as uvicorn does.

A WSGI app runs in the caller's thread, without an event loop. a2wsgi's whole adapter would move it into another one,
where an SQLite connection from its import fails, and would cost more than a small app does. So only the environ is
a2wsgi's. An ASGI app starts in each process that calls it, because its lifespan does not survive a fork.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import ipaddress
import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, cast
from urllib.parse import unquote, unquote_to_bytes

from ensemble_runtime.errors import StartupError
from ensemble_runtime.programs.functions.process.event_loop import ignore_tasks, run_awaitable
from ensemble_runtime.programs.transforms.http_requests import Headers, HttpRequest

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
StartResponse = Callable[..., Callable[[bytes], None]]

_TRUSTED_PROXIES = "FORWARDED_ALLOW_IPS"
"""The variable in which gunicorn and uvicorn find the addresses whose X-Forwarded-Proto counts."""
_LOOPBACK = "127.0.0.1,::1"
_ROOT_PATH = "UVICORN_ROOT_PATH"
"""The variable for uvicorn's --root-path."""
_HTTPS_HEADERS = frozenset(
    ((b"x-forwarded-proto", b"https"), (b"x-forwarded-protocol", b"ssl"), (b"x-forwarded-ssl", b"on"))
)
_APP_ARGUMENTS = (("environ", "start_response"), ("env", "start_response"), ("scope", "receive", "send"))


@dataclass
class WholeResponse:
    """A response that has been read to its end."""

    status: int = 500
    headers: Headers = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)

    def find_header(self, name: bytes) -> str:
        """Return the value of a header, given its lower-case name, or an empty string."""
        return next((value.decode("latin-1") for own, value in self.headers if own.lower() == name), "")


def _build_scope(request: HttpRequest, query: bytes, headers: Headers) -> Message:
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": request.version,
        "server": request.server,
        "client": request.client,
        "scheme": request.scheme,
        "method": request.method,
        "root_path": "",
        "path": unquote(request.path.decode("latin-1")),
        "raw_path": request.path,
        "query_string": query,
        "headers": headers,
    }


@lru_cache(maxsize=1024)
def _is_trusted_proxy(client: str, proxies: str) -> bool:
    """`proxies` has addresses, networks or ``*``, separated by commas."""
    for proxy in map(str.strip, proxies.split(",")):
        if proxy in ("*", client):
            return True
        with suppress(ValueError):
            if ipaddress.ip_address(client) in ipaddress.ip_network(proxy, strict=False):
                return True
    return False


class WsgiApp:
    """A WSGI app, which serves one request at a time in each of its threads."""

    def __init__(self, app: Any) -> None:
        from a2wsgi.wsgi import build_environ  # every project imports this module

        self._build_basic_environ: Callable[..., Any] = build_environ
        self._app = app
        self._proxies = os.environ.get(_TRUSTED_PROXIES, _LOOPBACK)
        self.threads = 1
        """Those of its worker, which sets the number."""

    def start(self) -> None:
        """Do nothing, because WSGI has no lifespan."""

    def stop(self, seconds: float) -> None:
        """Do nothing, because WSGI has no lifespan."""

    @contextmanager
    def call(self, environ: dict[str, Any], start_response: StartResponse) -> Iterator[Iterable[bytes]]:
        """Yield the chunks of the response's body, and close them afterwards."""
        chunks = self._app(environ, start_response)
        try:
            yield chunks
        finally:
            if hasattr(chunks, "close"):
                chunks.close()

    def build_environ(self, request: HttpRequest) -> dict[str, Any]:
        """Return the argument of `call`."""
        # In the environ, `X_User` would look like the `X-User` of a proxy.
        headers = [header for header in request.headers if b"_" not in header[0]]
        scope = _build_scope(request, b"", headers)
        environ: dict[str, Any] = self._build_basic_environ(scope, io.BytesIO(request.body))
        if _is_trusted_proxy(request.client[0], self._proxies):
            _apply_proxy_headers(request.headers, environ)
        # WSGI passes any bytes of a target on, whereas the adapter expects UTF-8 and ASCII.
        path = unquote_to_bytes(request.path).decode("latin-1")
        environ["PATH_INFO"] = path.removeprefix(environ["SCRIPT_NAME"])
        environ["QUERY_STRING"] = request.query.decode("latin-1")
        target = request.path + b"?" + request.query if request.query else request.path
        environ["RAW_URI"] = target.decode("latin-1")
        environ["wsgi.input_terminated"] = True
        environ["wsgi.multithread"] = self.threads > 1
        return environ

    def fetch(self, request: HttpRequest) -> WholeResponse:
        """Return the response to a request. The app may raise anything."""
        response = WholeResponse()

        def start_response(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
            response.status = int(status.partition(" ")[0])
            response.headers = encode_headers(headers)
            return response.body.extend

        with self.call(self.build_environ(request), start_response) as chunks:
            for chunk in chunks:
                response.body += chunk
        return response


def _apply_proxy_headers(headers: Headers, environ: dict[str, Any]) -> None:
    for name, value in headers:
        if name == b"script_name":
            environ["SCRIPT_NAME"] = value.decode("latin-1")
        elif (name, value) in _HTTPS_HEADERS:
            environ["wsgi.url_scheme"] = "https"


def encode_headers(headers: Iterable[tuple[str, str]]) -> Headers:
    """Return the headers of a WSGI response as bytes."""
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


class AsgiApp:
    """An ASGI app, with uvicorn's lifespan and proxy headers."""

    def __init__(self, app: Any) -> None:
        import uvicorn  # every project imports this module

        self._config = uvicorn.Config(lambda: app, factory=True, log_config=None, ws="none", lifespan="auto")
        self._config.load()
        self._root_path = os.environ.get(_ROOT_PATH, "")
        self._lifespan: Any = None
        self._pid = 0
        """That of the process in which the app has started."""

    def start(self) -> None:
        """Run the startup of the lifespan, unless this process has.

        Raises:
            StartupError: The app has reported a failure.
        """
        if self._pid == os.getpid():
            return
        self._pid = os.getpid()
        self._lifespan = self._config.lifespan_class(self._config)
        with _collect_errors(self._lifespan.logger) as messages:
            run_awaitable(self._lifespan.startup())
        if self._lifespan.should_exit:
            cause = messages[0].strip().rpartition("\n")[2]
            raise StartupError(f"the startup of the app has failed: {cause}")
        ignore_tasks()

    def stop(self, seconds: float) -> None:
        """Run the shutdown of the lifespan for a limited time, if this process has started the app."""
        if self._pid != os.getpid():
            return
        self._pid = 0
        try:
            run_awaitable(asyncio.wait_for(self._lifespan.shutdown(), seconds))
        except TimeoutError:
            self._lifespan.logger.warning("the shutdown of the app was still running after %.0f s", seconds)

    def build_scope(self, request: HttpRequest) -> Message:
        """Return the argument of `call`. The app must have started."""
        scope = _build_scope(request, request.query, request.headers)
        scope["state"] = self._lifespan.state.copy()
        if self._root_path:  # a proxy has removed it from the path
            scope["root_path"] = self._root_path
            scope["path"] = self._root_path + scope["path"]
            scope["raw_path"] = self._root_path.encode() + request.path
        return scope

    def call(self, scope: Message, receive: Receive, send: Send) -> Awaitable[None]:
        """Serve a request."""
        return cast(Awaitable[None], self._config.loaded_app(scope, receive, send))

    def fetch(self, request: HttpRequest) -> WholeResponse:
        """Return the response to a request, after its background tasks. The app may raise anything."""
        self.start()
        return cast(WholeResponse, run_awaitable(self._fetch(request)))

    async def _fetch(self, request: HttpRequest) -> WholeResponse:
        response = WholeResponse()
        unread = [{"type": "http.request", "body": request.body, "more_body": False}]
        is_complete = asyncio.Event()

        async def receive() -> Message:
            if unread:
                return unread.pop()
            await is_complete.wait()
            return {"type": "http.disconnect"}

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                response.status = message["status"]
                response.headers = list(message.get("headers", ()))
                return
            response.body += message.get("body", b"")
            if not message.get("more_body"):
                is_complete.set()

        await self.call(self.build_scope(request), receive, send)
        return response


@contextmanager
def _collect_errors(logger: logging.Logger) -> Iterator[list[str]]:
    """Uvicorn only logs the cause of a failed startup."""
    messages: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR:
            messages.append(record.getMessage())
        return True

    logger.addFilter(collect)
    try:
        yield messages
    finally:
        logger.removeFilter(collect)


WebApp = WsgiApp | AsgiApp


def find_interface(app: Any) -> type[WebApp] | None:
    """Return the interface that an object's signature shows, or None if it is no web app."""
    if inspect.isclass(app) or not callable(app):
        return None
    is_async = inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__)
    if not is_async and accepts_arguments(app, 2):
        return WsgiApp
    return AsgiApp if accepts_arguments(app, 3) else None


def has_app_arguments(value: Any) -> bool:
    """Return whether an object's call has the argument names of WSGI or ASGI. It runs none of the object's code."""
    code = getattr(inspect.getattr_static(type(value), "__call__", None), "__code__", None)
    return code is not None and code.co_varnames[1 : code.co_argcount] in _APP_ARGUMENTS


def accepts_arguments(function: Callable[..., Any], count: int) -> bool:
    """Return whether a function can be called with so many positional arguments."""
    try:
        inspect.signature(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # it is compiled, and has no signature
        return True
    return True
