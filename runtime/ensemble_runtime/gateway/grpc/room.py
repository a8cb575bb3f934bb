"""Memory for long messages. One for which there is none waits at its client, whose stream gets no further window."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter_ns

from ensemble_runtime.gateway.errors import RequestError
from ensemble_runtime.gateway.request import _REJECT_MARGIN_SECONDS, InferenceService


class Room:
    """That of one message, from its first bytes to the end of its call; HTTP's bodies take theirs from the same."""

    __slots__ = ("_go_on", "_inference", "_refuse", "over", "taken", "unkept")

    def __init__(
        self, inference: InferenceService, size: int, go_on: Callable[[], None], refuse: Callable[[RequestError], None]
    ) -> None:
        """Take so many bytes, or wait: `go_on` is called once they are there, `refuse` if that takes too long."""
        self._inference, self._go_on, self._refuse = inference, go_on, refuse
        self.unkept = size
        self.over = False
        self.taken = inference.gathering.take(self, size)
        if not self.taken:
            seconds = inference.receive_seconds - _REJECT_MARGIN_SECONDS
            inference.gathering.wait(self, perf_counter_ns() + int(seconds * 1e9))

    def admit(self, _: int) -> None:
        """See `Waiting.admit`."""
        self.taken = True
        self._go_on()

    def turn_away(self) -> None:
        """See `Waiting.turn_away`."""
        self.over = True
        self._refuse(self._inference.overloaded())

    def free(self) -> None:
        """The call has ended."""
        self.over = True
        if self.taken:
            self.taken = False
            self._inference.gathering.free(self, self.unkept)
