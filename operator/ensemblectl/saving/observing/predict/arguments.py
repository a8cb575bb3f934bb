"""Reads the arguments of a `save` with `predict`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from ensemble_runtime.programs.functions.layout import PredictLayout, Record
from ensemble_runtime.programs.functions.pickled.adapters import call_without_gradients
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.definition import Definition, read_models


def read_predict(members: Any, predict: Any, record: Record, *, is_batched: bool, is_frame: bool) -> Definition:
    """Return the definition with the user's models, before any of their calls is planned.

    Raises:
        SaveError: An argument has the wrong type.
    """
    if not callable(predict):
        raise SaveError(f"predict: got a {type(predict).__name__}, expected a function")
    if not isinstance(members, Mapping):
        raise SaveError('members: expected a mapping of the models that `predict` calls, such as {"a": model}')
    owners = {}
    for name, model in members.items():
        if isinstance(model, tuple | list):
            raise SaveError(f"members['{name}']: with `predict`, expected one model; name each fold as a member")
        owner = model.__self__ if inspect.ismethod(model) else model
        is_preprocessing = hasattr(owner, "transform") and not callable(owner) and not hasattr(owner, "predict")
        if not is_preprocessing:  # a fitted scaler runs within the function, as all its other objects do
            owners[name] = owner

    torch = sys.modules.get("torch")
    if torch is not None and not torch.is_grad_enabled():
        predict = partial(call_without_gradients, predict)
    return Definition(
        models=read_models(owners) if owners else (),
        functions=(),
        combine=predict,
        is_batched=False,
        takes_single_rows=is_batched and is_frame,
        keeps_types=True,
        omitted_keys=record.omitted,
        predict=PredictLayout(calls=(), is_batched=is_batched),
    )
