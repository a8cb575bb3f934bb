"""Sends rows to a server over several connections, and returns the outputs in row order."""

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
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> InferenceResult:
    """Run inference on all rows.

    Args:
        server: The served model.
        arrays: The rows of each input, batch axis first.
        rows_per_request: Maximum rows per request; the server's limit and predicted throughput may lower it.
        parameters: Request parameters, such as ``return_members``.
        on_progress: Called with the numbers of finished and total rows.

    Returns:
        The outputs of all rows; the parameters include `partial` if any response was partial.

    Raises:
        DataError: The rows do not match the model's inputs.
        ServerRefusedError: A request failed.
        ServerUnreachableError: The connection was lost.
    """
    inputs, rows = validate_inputs(server, arrays)
    parts = split_rows(server, inputs, rows, rows_per_request, _CONNECTIONS)
    try:
        results = asyncio.run(_send_all(server, inputs, parts, parameters, lambda done: on_progress(done, rows)))
    except ExceptionGroup as group:  # all connections usually fail in the same way
        raise group.exceptions[0] from None
    return _restore_order(_concatenate(results), parts)


async def _send_all(
    server: ServedModel,
    arrays: Arrays,
    parts: list[Rows],
    parameters: Mapping[str, object],
    on_progress: Callable[[int], None],
) -> list[InferenceResult]:
    results: list[InferenceResult | None] = [None] * len(parts)
    waiting = iter(range(len(parts)))
    done = 0

    async def work() -> None:
        nonlocal done
        connection = await connect(server.base)
        try:
            for i in waiting:
                results[i] = await _send_with_retries(connection, encode_request(server, arrays, parts[i], parameters))
                done += _row_count(parts[i])
                on_progress(done)
        finally:
            connection.close()

    async with asyncio.TaskGroup() as group:
        for _ in range(min(_CONNECTIONS, len(parts))):
            group.create_task(work())
    return [result for result in results if result is not None]


async def _send_with_retries(connection: Connection, request: bytes) -> InferenceResult:
    for _ in range(_MAX_ATTEMPTS):
        response = await connection.request(request)
        if response.status == 200:
            return decode_response(response.body, response.header_length)
        if response.status not in RETRY_STATUSES:
            break
        await asyncio.sleep(min(response.retry_after or _BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS))
    raise ServerRefusedError(format_http_error(response.status, response.body))


def _concatenate(results: list[InferenceResult]) -> InferenceResult:
    import numpy as np

    if len({tuple(result.outputs) for result in results}) != 1:
        raise ServerRefusedError("the answers have different outputs: some are partial; ask again, or for less")
    outputs = {}
    for name in results[0].outputs:
        parts = [result.outputs[name] for result in results]
        if len({array.shape[1:] for array in parts}) > 1:
            raise DataError(f"data: rows of different sizes have '{name}' of different sizes; predict them apart")
        outputs[name] = np.concatenate(parts)
    parameters: dict[str, Any] = {}
    for result in results:
        parameters.update(result.parameters)
    return InferenceResult(outputs, parameters)


def _row_count(rows: Rows) -> int:
    return rows.stop - rows.start if isinstance(rows, slice) else len(rows)


def _restore_order(result: InferenceResult, parts: Sequence[Rows]) -> InferenceResult:
    """Restore the original row order after requests were grouped by shape."""
    import numpy as np

    if isinstance(parts[0], slice):
        return result
    order = np.argsort(np.concatenate([np.asarray(part) for part in parts]))
    return InferenceResult({name: array[order] for name, array in result.outputs.items()}, result.parameters)
