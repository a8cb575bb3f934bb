"""One inference request: a body on its way into the arena, through the pipeline, and out as an answer."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from time import perf_counter_ns

from ensemble_runtime.dispatch.port import COMPLETE, Lease, Outcome, Verdict
from ensemble_runtime.gateway.answers import Response, error_response
from ensemble_runtime.gateway.arrival import Arrival
from ensemble_runtime.gateway.refusal import FailureReason, RequestError, internal_error
from ensemble_runtime.gateway.staged_inputs import StagedInputs

_CLIENT_CLOSED_STATUS = 499
"""Status of a request whose client does not wait for an answer."""

_MIN_AGE_NS = 1_000_000
"""The pipeline checks deadlines no more often: the time of a faster body is not counted."""

logger = logging.getLogger(__name__)


class InferenceCall(Arrival):
    """One inference request, from the first byte of its body to its answer.

    Where the arena has no room for it, it `waits`: the lane stops reading until `on_room` is called.

    A lane feeds it the body and concludes it; nothing that the client sends raises here: what is wrong comes out of
    `conclude` as the answer.
    """

    __slots__ = ("_done", "_submitted")

    _done: Callable[[Response], None]
    _submitted: int

    def conclude(self, done: Callable[[Response], None]) -> None:
        """The body is complete: send it on, once a thread has decoded what would hold up the event loop."""
        if self._request is not None or not self._is_long():
            self._submit(done)
            return
        decoding = asyncio.get_running_loop().run_in_executor(None, self._decode)
        decoding.add_done_callback(lambda _: None if self._over else self._submit(done))

    def _submit(self, done: Callable[[Response], None]) -> None:
        """The body is complete: send the request to the members. `done` gets the answer, possibly at once."""
        try:
            if self._refusal is None:
                self._complete()
            if self.waits:
                # Not before: a request that finds room in `_complete` goes on here, and must not be sent twice.
                self.on_room = partial(self.conclude, done)
                return
            if self._staged is not None and self._refusal is None:
                if self._staged.long:
                    self._put(self._staged, done)
                    return
                self._staged.put()
                self._staged = None
            self._done = done
            if self._refusal is None and self._lease is not None and self._request is not None:
                if self._body:
                    self._forget_body()
                self._submitted = perf_counter_ns()
                options, age = self._request.options, self._submitted - self._started
                if age > _MIN_AGE_NS:
                    options = replace(options, age=age / 1e9)
                if self._trace is not None:
                    options = replace(options, trace=self._trace)
                self._inference.pipeline.submit(self._lease, options, self._finish)
                return
        except RequestError as error:
            self._refuse(error)
        except Exception:
            logger.exception("a request could not be submitted")
            self._refuse(internal_error())
        self._done = done
        self._settle_refusal()

    def _put(self, staged: StagedInputs, done: Callable[[Response], None]) -> None:
        """A thread writes into the rows, which stay this request's until that is over."""

        def go_on(putting: asyncio.Future[None]) -> None:
            error = putting.exception()  # asked for in any case: asyncio logs one that nobody has seen
            self._staged, self._putting = None, False
            if self._over:
                self._give_up_lease()
                return
            if error is not None:
                if not isinstance(error, RequestError):
                    logger.error("a request's inputs could not be written", exc_info=error)
                    error = internal_error()
                self._refuse(error)
            self._submit(done)

        self._putting = True
        asyncio.get_running_loop().run_in_executor(None, staged.put).add_done_callback(go_on)

    def cancel(self, reason: FailureReason = FailureReason.CANCELED) -> None:
        """The client has disconnected or was too slow: free its rows. Does nothing once the answer is sent."""
        if not self._over:
            self._end(_CLIENT_CLOSED_STATUS)
            self._forget_body()
            self._give_up_lease()
            self._inference.counters.failure(reason, self._started)

    def _finish(self, outcome: Outcome) -> None:
        finished = perf_counter_ns()
        request, lease = self._request, self._lease
        assert request is not None and lease is not None
        if self._trace is not None:
            self._trace.missing = outcome.missing
        self._lease = None  # released below, also when the client leaves meanwhile
        inference, template = self._inference, self._template
        brief = template is not None and not template.long
        if brief and template is not None and outcome is COMPLETE and (answer := template.fill(lease)) is not None:
            inference.pipeline.release(lease)
            if inference.queue.entries:
                inference.queue.admit()
            inference.counters.success(request.rows, self._started, self._submitted, finished)
            self._settle(answer)
        elif not brief and outcome.answered and inference.encoder.takes_long(request, lease):
            writing = asyncio.get_running_loop().run_in_executor(
                None, inference.answer, request, template, outcome, lease
            )
            writing.add_done_callback(lambda done: self._deliver(done.result(), outcome, lease, finished))
        else:
            self._deliver(inference.answer(request, template, outcome, lease), outcome, lease, finished)

    def _deliver(self, answer: Response | RequestError, outcome: Outcome, lease: Lease, finished: int) -> None:
        inference, counters, request = self._inference, self._inference.counters, self._request
        inference.pipeline.release(lease)
        if inference.queue.entries:
            inference.queue.admit()
        if self._over:  # the client has left while a thread wrote its answer
            return
        if outcome.missing:
            counters.lacked(outcome.missing)
        if isinstance(answer, RequestError):
            self._refusal = answer.alone()
            self._settle_refusal()
            return
        if outcome.verdict is Verdict.PARTIAL:
            counters.partially()
        assert request is not None
        counters.success(request.rows, self._started, self._submitted, finished)
        self._settle(answer)

    def _settle_refusal(self) -> None:
        self._forget_body()
        error = self._refusal or internal_error()
        self._inference.failed(error, self._started)
        self._settle(error_response(error))

    def _end(self, status: int) -> None:
        self._over = True
        if self._trace is not None:
            self._trace.end(status, self._request, self._refusal)
        if self._client is not None:
            self._client.end()
            self._client = None

    def _settle(self, answer: Response) -> None:
        self._end(answer.status)
        self._done(answer)
