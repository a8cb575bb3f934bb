"""A request that gets no prediction: its status, and the one line that the client reads."""

from __future__ import annotations

from enum import StrEnum


class FailureReason(StrEnum):
    """Reasons of failures, as in the metrics."""

    INVALID = "invalid"
    REJECTED = "rejected"
    CANCELED = "canceled"
    MEMBER_FAILED = "member_failed"
    TIMED_OUT = "timed_out"
    INTERNAL = "internal"


class RequestError(Exception):
    """The request ends with this status and message.

    Attributes:
        status: The HTTP status.
        message: For the client: what is wrong, what was expected, what to do.
        reason: For the metrics.
        retry_after: In seconds; sent along when trying again makes sense.
    """

    def __init__(self, status: int, message: str, reason: FailureReason, retry_after: float | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.reason = reason
        self.retry_after = retry_after

    def detach(self) -> RequestError:
        """Without the frames that it has passed. They know the body, and often who keeps this error: a cycle."""
        self.__traceback__ = self.__context__ = None
        return self


def bad_request(message: str) -> RequestError:
    """The request itself is wrong: 400."""
    return RequestError(400, message, FailureReason.INVALID)


def not_found(message: str) -> RequestError:
    """No such model or version: 404."""
    return RequestError(404, message, FailureReason.INVALID)


def unload_unsupported(model: str) -> RequestError:
    """The one model is not unloaded: 400."""
    return bad_request(f"'{model}' is all that this server serves, until it is stopped")


def load_parameters_unsupported(model: str) -> RequestError:
    """The one model is not loaded with another configuration or other files: 400."""
    return bad_request(f"'{model}' is served as it was started; load it without `parameters`")


def unauthorized(has_key: bool) -> RequestError:
    """No key, or none that is known: 401."""
    expected = "expected the header `Authorization: Bearer KEY`, with a key of this server"
    return RequestError(401, f"{'the key is unknown' if has_key else 'no key'}; {expected}", FailureReason.INVALID)


def too_many_requests(client: str, limit: int) -> RequestError:
    """A client has as many requests in flight as it may: 429 with Retry-After."""
    message = f"client '{client}' has {limit} requests in flight, the most that it may (serving.apiKeys.maxRequests)"
    return RequestError(429, message, FailureReason.REJECTED, 1.0)


def request_timeout(seconds: float) -> RequestError:
    """The request did not arrive in time: 408."""
    return RequestError(408, f"the request took longer than {seconds:g} s to arrive", FailureReason.INVALID)


def payload_too_large(limit: int) -> RequestError:
    """The body is beyond the limit: 413."""
    message = f"the body is larger than {limit} bytes (serving.maxBodyMib), also after decompression; send fewer rows"
    return RequestError(413, message, FailureReason.INVALID)


def geometric_mean_undefined(output: str) -> RequestError:
    """Members gave numbers that the rule has no answer for: 500."""
    message = f"'{output}': a member gave a number below 0, and such have no GeometricMean; choose another rule"
    return RequestError(500, message, FailureReason.MEMBER_FAILED)


def non_finite_output(output: str, row: int) -> RequestError:
    """JSON cannot say what a model answers to a row that lacks numbers: 400."""
    return bad_request(
        f"inputs: row {row} lacks numbers, and so does its answer '{output}', which JSON cannot say; fill them in, or "
        "ask for this output in binary"
    )


def unavailable(message: str, retry_after: float = 1.0) -> RequestError:
    """No room or not ready at the moment: 503 with Retry-After."""
    return RequestError(503, message, FailureReason.REJECTED, retry_after)


def internal_error() -> RequestError:
    """An internal error: 500. The log has the details, the answer has not."""
    return RequestError(500, "internal error; the server's log tells more", FailureReason.INTERNAL)
