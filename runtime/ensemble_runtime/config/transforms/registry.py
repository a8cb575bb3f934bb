"""Finds the options class of a transform by its `type`."""

from __future__ import annotations

import pkgutil
from functools import cache
from importlib import import_module
from pathlib import Path

from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.util.registry import PluginError, Registry

TRANSFORMS: Registry[type[TransformOptions]] = Registry("ensembles.transforms")
"""The options classes of integrations and plug-ins."""


@cache
def _find_builtin_options() -> dict[str, type[TransformOptions]]:
    builtins = {}
    for module_info in pkgutil.iter_modules([str(Path(__file__).parent)]):
        module = import_module(f"{__package__}.{module_info.name}")
        for value in vars(module).values():
            is_options = isinstance(value, type) and TransformOptions in value.__mro__
            if is_options and hasattr(value, "type_name"):
                builtins[value.type_name] = value
    return dict(sorted(builtins.items()))


def list_transform_types() -> tuple[str, ...]:
    """Return the types of the built-in transforms, followed by those of installed plug-ins."""
    return tuple(dict.fromkeys((*_find_builtin_options(), *TRANSFORMS.list_names())))


def list_builtin_transform_types() -> tuple[str, ...]:
    """Return the types that every installation has: the core's and the integrations', but no plug-in's."""
    return (*_find_builtin_options(), *TRANSFORMS.list_builtin_names())


def load_options_class(type_name: str) -> type[TransformOptions]:
    """Return the options class of a type of transform.

    Raises:
        PluginError: The type is neither built in nor installed, or its entry point is not an options class.
    """
    builtins = _find_builtin_options()
    if type_name in builtins:
        return builtins[type_name]
    if type_name not in TRANSFORMS:
        raise PluginError(
            f"got '{type_name}', expected one of {', '.join(list_transform_types())} "
            "(a plug-in must be installed where the manifest is checked)"
        )
    options_class = TRANSFORMS.load(type_name)
    if TransformOptions not in getattr(options_class, "__mro__", ()):
        raise PluginError(f"plug-in '{type_name}' of {TRANSFORMS.group} must be a subclass of TransformOptions")
    return options_class
