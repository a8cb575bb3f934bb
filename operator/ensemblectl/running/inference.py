"""Runs an ensemble from Python. `ensemblectl` exports `Ensemble`; see docs/reference/python-api.md."""

from __future__ import annotations

import os
import threading
import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Protocol, Self, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ensemble_runtime.errors import EnsembleError
from ensemblectl.clients.gateway.explanations import Explanations, ExplanationTarget, explain_rows
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.function_calls import RecordClient
from ensemblectl.clients.gateway.inference import holds_json, mask_nan_labels, predict
from ensemblectl.clients.gateway.results import list_rows
from ensemblectl.clients.gateway.unknown_categories import describe_unknown_categories
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.data.memory import convert_rows, list_records
from ensemblectl.running.local.private_server import OfflineServer, read_offline_manifest

__all__ = ["DataFrame", "Ensemble", "Explanations"]

_Result = TypeVar("_Result")
_Items = Sequence[str | os.PathLike[str] | bytes | NDArray[Any]]


class DataFrame(Protocol):
    """A table that converts to Arrow, such as those of pandas, Polars and pyarrow."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> object:
        """Export the table."""


class Ensemble:
    """An ensemble that runs in child processes of this one. Create it with `load`; `predict` is thread-safe.

    Example:
        Predict the rows of a DataFrame with a saved ensemble::

            with ensemblectl.Ensemble.load("price/ensemble.yaml") as ensemble:
                prices = ensemble.predict(houses)["prediction"]
    """

    def __init__(self, server: OfflineServer) -> None:
        self._server = server

    @classmethod
    def load(cls, manifest: str | os.PathLike[str], *, profiles: Sequence[str | os.PathLike[str]] = ()) -> Self:
        """Plan an ensemble for throughput on this machine, start it, and wait until it is ready.

        Args:
            manifest: A YAML file with an InferenceEnsemble.
            profiles: Files with ModelProfiles. Without one, and unless `ensemblectl profile` has cached it, a member
                is measured briefly.

        Raises:
            EnsembleError: The manifest, a model or a device is invalid or missing.
        """
        with HOSTS.keep_alive():
            return cls(
                OfflineServer(read_offline_manifest(Path(manifest), explains=True), [Path(file) for file in profiles])
            )

    def predict(
        self,
        rows: ArrayLike | _Items | Mapping[str, ArrayLike | _Items] | Sequence[Mapping[str, Any]] | DataFrame,
        *,
        members: bool = False,
        disagreement: bool = False,
        include: Sequence[str] = (),
    ) -> dict[str, NDArray[Any]]:
        """Return the outputs by name, with one row for each input row.

        Args:
            rows: An array of shape (rows, ...) for the only input, arrays by input or column name, a list of
                records, or a table. A file is a path or `bytes`, and a tensor may differ in shape between rows.
            members: Also return each member's outputs, as `OUTPUT@MEMBER`.
            disagreement: Also return the signals `disagreement.*`.
            include: Also return these outputs, which a transform computes only on request.

        Returns:
            Results that differ in size, such as the masks of photos, are an array of arrays, and files are `bytes`.
            Nested results are an array of dicts, lists and other values of JSON, and so is each result of a saved
            function that does not fit the dtype from its sample.

        Raises:
            EnsembleError: The rows do not match the inputs, a member failed, or the ensemble is closed.
        """
        self._require_open()
        model = self._server.model
        parameters = {"return_members": members, "disagreement": disagreement}
        requested = model.select_outputs(include)
        request_rows = self._server.request_rows
        records = list_records(rows, model) if model.takes_records else None
        if records is None:
            inputs = self._convert_rows(rows)
            send = partial(
                predict, model, inputs, rows_per_request=request_rows, parameters=parameters, outputs=requested
            )
        else:
            send = partial(RecordClient(model, parameters).predict, records, request_rows)
        response = _call_in_thread(send)
        unknown_categories = describe_unknown_categories(response.unknown_categories)
        if unknown_categories:
            warnings.warn(unknown_categories, stacklevel=2)
        outputs = response.outputs
        labels, nan_rows = mask_nan_labels(outputs, model)
        if len(nan_rows):
            warnings.warn("the result is NaN for some rows; check them for missing values", stacklevel=2)
        parsed = {name: to_object_array(list_rows(values)) for name, values in outputs.items() if holds_json(values)}
        return {name: np.asarray(values) for name, values in {**outputs, **labels, **parsed}.items()}

    def explain(
        self,
        rows: ArrayLike | Mapping[str, ArrayLike] | Sequence[Mapping[str, Any]] | DataFrame,
        *,
        output: str | None = None,
        class_name: str | int | None = None,
    ) -> Explanations:
        """Return the Shapley values of each row's result. The manifest needs `explanation`.

        Args:
            rows: As for `predict`.
            output: The output to explain. The default is the first one with floats.
            class_name: Its class. The default is a binary classifier's positive one, and otherwise the predicted one.

        Raises:
            EnsembleError: The ensemble has no background, or as for `predict`.
        """
        inputs = self._convert_rows(rows)
        target = ExplanationTarget(output, class_name)
        return _call_in_thread(partial(explain_rows, self._server.model, inputs, target, is_private=True))

    def _require_open(self) -> None:
        if self._server.is_closed:
            raise EnsembleError("the ensemble is closed; call Ensemble.load again")

    def _convert_rows(self, rows: object) -> dict[str, NDArray[Any]]:
        self._require_open()
        return convert_rows(rows, self._server.model.inputs, partial(warnings.warn, stacklevel=3))

    def close(self) -> None:
        """Stop the ensemble's processes. They also stop when this object is collected or this process ends."""
        self._server.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("an Ensemble cannot be pickled; call Ensemble.load in the worker that uses it")


def _call_in_thread(send: Callable[..., _Result]) -> _Result:
    """Call a client function that takes `on_progress`. It runs an event loop, and so may this thread, in a notebook."""
    ended = threading.Event()

    def check_ended(*_: float) -> None:
        if ended.is_set():
            raise CancelledError

    with ThreadPoolExecutor(1) as pool:
        try:
            return pool.submit(send, on_progress=check_ended).result()
        finally:
            ended.set()  # after Ctrl-C, send no further requests
