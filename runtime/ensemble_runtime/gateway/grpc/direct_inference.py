"""`ModelInfer` by callbacks: a coroutine and its task would cost a small request as much as the rest of its way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

import orjson
from google.protobuf.message import DecodeError

from ensemble_runtime.gateway.errors import FailureReason, RequestError, bad_request
from ensemble_runtime.gateway.grpc.callers import Context, client_of, trace_of
from ensemble_runtime.gateway.grpc.known_messages import Body, KnownAnswers, KnownRequests
from ensemble_runtime.gateway.grpc.long_messages import Feeding
from ensemble_runtime.gateway.grpc.messages import INFERENCE_SERVICE, message_class
from ensemble_runtime.gateway.grpc.room import Room
from ensemble_runtime.gateway.request import InferenceCall, InferenceService
from ensemble_runtime.gateway.response import Response

Done: TypeAlias = Callable[[bytes | memoryview | RequestError], None]
"""Gets a framed message, or why there is none."""

PATH = f"/{INFERENCE_SERVICE}/ModelInfer".encode()

_REQUEST = "inference.ModelInferRequest"


class DirectInference:
    """Serves one call after the other, any number at a time."""

    def __init__(self, inference: InferenceService) -> None:
        self._inference = inference
        self.room = partial(Room, inference)
        """Memory for a long message."""
        self._requests = KnownRequests(self._parsed)
        self._answers = KnownAnswers()

    def read(self, raw: bytes | memoryview, context: Context) -> Body:
        """A long request, for `begin`: a thread reads it, since numbers that came one by one take a while.

        Raises:
            RequestError: it is none, or of nobody who may ask.
        """
        client_of(self._inference, context)
        return self._requests.read(raw)

    def begin(
        self,
        request: bytes | memoryview | Body,
        context: Context,
        done: Done,
    ) -> InferenceCall | Feeding | None:
        """Answer a request, perhaps at once, by a framed message or a refusal.

        Returns:
            What is to be cancelled when the client goes; None if it has been refused.
        """
        inference = self._inference
        try:
            client, trace = client_of(inference, context), trace_of(inference, context)
            json, tensors, request_id = request if isinstance(request, Body) else self._requests.read(request)
        except RequestError as error:
            done(error)
            return None
        exchange = InferenceCall(inference, len(json) + sum(map(len, tensors)), len(json), client, trace)
        if isinstance(request, Body):
            return Feeding(exchange, (json, *tensors), partial(self._answered, done, request_id))
        exchange.feed(json)
        for tensor in tensors:
            exchange.feed(tensor)
        exchange.conclude(partial(self._answered, done, request_id))
        return exchange

    def _answered(self, done: Done, request_id: str, answer: Response) -> None:
        if answer.long:
            writing = asyncio.get_running_loop().run_in_executor(None, self._answers.write, answer, request_id)
            writing.add_done_callback(lambda written: done(written.result()))
        else:
            done(self._answers.write(answer, request_id) if answer.status == 200 else refusal_of(answer))

    def _parsed(self, raw: bytes | memoryview) -> Any:
        request = parsed(_REQUEST, raw)
        self._inference.check_model(request.model_name, request.model_version or None)
        return request


def parsed(name: str, raw: bytes | memoryview) -> Any:
    """A message.

    Raises:
        RequestError: it is none of this name.
    """
    try:
        return message_class(name).FromString(raw)
    except DecodeError as error:
        raise bad_request(f"the request is no {name}: {error}") from None


def refusal_of(answer: Response) -> RequestError:
    """Why a request got no prediction."""
    told = orjson.loads(answer.body)["error"]
    return RequestError(answer.status, told, FailureReason.INVALID, answer.retry_after)
