"""Sends rows to a server and gathers the answers, in the order of the rows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.client.connection import Connection, connect
from ensemble_operator.cli.client.inference import (
    InferenceResult,
    decode_response,
    encode_request,
    split_rows,
    validate_inputs,
)
from ensemble_operator.cli.client.server import RETRY_STATUSES, ServedModel, format_http_error
from ensemble_operator.cli.command_errors import DataError, ServerRefusedError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ensemble_operator.cli.client.inference import Rows

    Arrays = Mapping[str, NDArray[np.generic]]

_CONNECTIONS = 4
_MAX_ATTEMPTS = 100
_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_SECONDS = 5.0


def predict(
    server: ServedModel,
    arrays: Arrays,
    *,
    rows_per_request: int,
    parameters: Mapping[str, object],
    tick: Callable[[int, int], None] = lambda done, of: None,
) -> InferenceResult:
    """Predict all rows, over a few connections at once.

    Args:
        server: Who predicts.
        arrays: Rows of every input, batch axis first.
        rows_per_request: Most rows of a request; the server's own limit counts as well, and what it can do in time.
        parameters: Of every request, e.g. ``return_members``.
        tick: Told how many rows are done, of how many.

    Returns:
        The outputs of all rows; the parameters say `partial` if any request's answer was.

    Raises:
        DataError: The rows are not what the ensemble takes.
        ServerRefusedError: A request failed.
        ServerUnreachableError: The connection broke.
    """
    fitting, rows = validate_inputs(server, arrays)
    parts = split_rows(server, fitting, rows, rows_per_request, _CONNECTIONS)
    try:
        answers = asyncio.run(_gather(server, fitting, parts, parameters, lambda done: tick(done, rows)))
    except ExceptionGroup as group:  # what one connection meets, the others meet too
        raise group.exceptions[0] from None
    return _restore_order(_concatenate(answers), parts)


async def _gather(
    server: ServedModel,
    arrays: Arrays,
    parts: list[Rows],
    parameters: Mapping[str, object],
    tick: Callable[[int], None],
) -> list[InferenceResult]:
    answers: list[InferenceResult | None] = [None] * len(parts)
    waiting = iter(range(len(parts)))
    done = 0

    async def work() -> None:
        nonlocal done
        connection = await connect(server.base)
        try:
            for i in waiting:
                answers[i] = await _ask(connection, encode_request(server, arrays, parts[i], parameters))
                done += _row_count(parts[i])
                tick(done)
        finally:
            connection.close()

    async with asyncio.TaskGroup() as group:
        for _ in range(min(_CONNECTIONS, len(parts))):
            group.create_task(work())
    return [answer for answer in answers if answer is not None]


async def _ask(connection: Connection, request: bytes) -> InferenceResult:
    for _ in range(_MAX_ATTEMPTS):
        reply = await connection.request(request)
        if reply.status == 200:
            return decode_response(reply.body, reply.header_length)
        if reply.status not in RETRY_STATUSES:
            break
        await asyncio.sleep(min(reply.retry_after or _BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS))
    raise ServerRefusedError(format_http_error(reply.status, reply.body))


def _concatenate(answers: list[InferenceResult]) -> InferenceResult:
    import numpy as np

    if len({tuple(answer.outputs) for answer in answers}) != 1:
        raise ServerRefusedError("the answers have different outputs: some are partial; ask again, or for less")
    outputs = {}
    for name in answers[0].outputs:
        found = [answer.outputs[name] for answer in answers]
        if len({array.shape[1:] for array in found}) > 1:
            raise DataError(f"data: rows of different sizes have '{name}' of different sizes; predict them apart")
        outputs[name] = np.concatenate(found)
    parameters: dict[str, Any] = {}
    for answer in answers:
        parameters.update(answer.parameters)
    return InferenceResult(outputs, parameters)


def _row_count(rows: Rows) -> int:
    return rows.stop - rows.start if isinstance(rows, slice) else len(rows)


def _restore_order(answer: InferenceResult, parts: Sequence[Rows]) -> InferenceResult:
    """The answer in the order of the rows, where those of one size were asked for together."""
    import numpy as np

    if isinstance(parts[0], slice):
        return answer
    order = np.argsort(np.concatenate([np.asarray(part) for part in parts]))
    return InferenceResult({name: array[order] for name, array in answer.outputs.items()}, answer.parameters)
