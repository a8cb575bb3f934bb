"""Request errors, each with an HTTP status and a one-line message for the client."""

from __future__ import annotations

from enum import StrEnum


class FailureReason(StrEnum):
    """Values of the `reason` label of the failure metric."""

    INVALID = "invalid"
    REJECTED = "rejected"
    CANCELED = "canceled"
    MEMBER_FAILED = "member_failed"
    TIMED_OUT = "timed_out"
    INTERNAL = "internal"


class RequestError(Exception):
    """Ends a request with an error response.

    Attributes:
        status: The HTTP status.
        message: The problem, the expected value and the remedy, for the client.
        reason: The label under which the failure is counted.
        retry_after: The Retry-After value in seconds, if a retry can succeed.
        cause: The message with its private parts, such as the text of an exception, for the server's log.
    """

    def __init__(
        self,
        status: int,
        message: str,
        reason: FailureReason = FailureReason.INVALID,
        retry_after: float | None = None,
        *,
        cause: str | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.reason = reason
        self.retry_after = retry_after
        self.cause = cause

    def detach(self) -> RequestError:
        """Drop the traceback and return self. Its frames would keep the request body alive in a reference cycle."""
        self.__traceback__ = self.__context__ = None
        return self


def bad_request(message: str) -> RequestError:
    """Return a 400 error."""
    return RequestError(400, message)


def not_found(message: str) -> RequestError:
    """Return a 404 error."""
    return RequestError(404, message)


def unload_unsupported(model: str) -> RequestError:
    """Return the 400 error for an attempt to unload the model."""
    return bad_request(f"cannot unload '{model}': this server hosts a single model")


def load_parameters_unsupported(model: str) -> RequestError:
    """Return the 400 error for an attempt to load the model with another configuration or other files."""
    return bad_request(f"cannot reconfigure '{model}' while it is served; remove `parameters` from the request")


def unauthorized(has_key: bool) -> RequestError:
    """Return the 401 error for a missing or unknown API key."""
    message = f"{'unknown' if has_key else 'missing'} API key; send a valid key as `Authorization: Bearer KEY`"
    return RequestError(401, message)


def too_many_requests(client: str, limit: int) -> RequestError:
    """Return the 429 error, with Retry-After, for a client at its concurrency limit."""
    message = f"client '{client}' has reached its limit of {limit} requests in flight (serving.apiKeys.maxRequests)"
    return RequestError(429, message, FailureReason.REJECTED, 1.0)


def request_timeout(seconds: float) -> RequestError:
    """Return the 408 error for a request that did not arrive in time."""
    return RequestError(408, f"the request took longer than {seconds:g} s to arrive")


def payload_too_large(limit: int) -> RequestError:
    """Return the 413 error for a body above `limit` bytes."""
    message = f"the uncompressed body is larger than {limit} bytes (serving.maxBodyMib); send fewer rows, or raise it"
    return RequestError(413, message)


def unavailable(message: str, retry_after: float = 1.0) -> RequestError:
    """Return a 503 error with Retry-After, for a server that is overloaded or not ready."""
    return RequestError(503, message, FailureReason.REJECTED, retry_after)


def internal_error() -> RequestError:
    """Return a 500 error without details; the caller logs them."""
    return RequestError(500, "internal error; see the server log", FailureReason.INTERNAL)
