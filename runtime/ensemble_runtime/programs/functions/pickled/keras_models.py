"""Pickles a Keras model with the user's own layers. Keras stores only their names."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any


@dataclass(frozen=True)
class PicklableKerasModel:
    """Is unpickled as the model itself."""

    keras: ModuleType
    model: Any

    def __reduce__(self) -> tuple[Any, ...]:
        custom_objects = dict(self.keras.utils.get_custom_objects())
        for layer in self.model._flatten_layers():  # `layers` omits the layers within a layer
            for part in (type(layer), getattr(layer, "activation", None), getattr(layer, "loss", None)):
                if hasattr(part, "__name__") and not part.__module__.startswith(f"{self.keras.__name__}."):
                    custom_objects[self.keras.utils.get_registered_name(part)] = part
        return load_keras_model, (self.keras, custom_objects, *self.model.__reduce__())


def load_keras_model(
    keras: ModuleType, custom_objects: Mapping[str, Any], load: Callable[..., Any], arguments: tuple[Any, ...]
) -> Any:
    """Restore a pickled model."""
    with keras.utils.custom_object_scope(custom_objects):
        return load(*arguments)
