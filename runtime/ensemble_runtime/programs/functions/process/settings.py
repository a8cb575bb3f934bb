"""The global settings of libraries that change what the user's code returns, and that no pickled object holds."""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

Settings = dict[str, bool | int | float | str | None]

_PANDAS_GROUPS = ("future.", "mode.")
_DECIMAL_DEFAULTS = {"prec": 28, "rounding": "ROUND_HALF_EVEN"}


@dataclass(frozen=True)
class _Library:
    read: Callable[[Any], Settings]
    """Returns the settings of the module that differ from its defaults."""
    apply: Callable[[Any, Settings], None]
    """Applies them to this thread and to later ones."""


def _read_sklearn(sklearn: Any) -> Settings:
    defaults = sklearn._config._global_config
    changed = {name: value for name, value in sklearn.get_config().items() if value != defaults[name]}
    return {name: value for name, value in changed.items() if name not in ("display", "print_changed_only")}


def _apply_sklearn(sklearn: Any, settings: Settings) -> None:
    sklearn.set_config(**settings)
    with suppress(AttributeError):  # The stored check shows whether other threads need the settings.
        sklearn._config._global_config.update(settings)  # each thread starts with a copy of it


def _read_pandas(pandas: Any) -> Settings:
    settings = {}
    with warnings.catch_warnings(action="ignore"):  # reading a deprecated option warns
        for name, option in pandas._config.config._registered_options.items():
            if name.startswith(_PANDAS_GROUPS) and pandas.get_option(name) != option.defval:
                settings[name] = pandas.get_option(name)
    return settings


def _apply_pandas(pandas: Any, settings: Settings) -> None:
    for name, value in settings.items():
        # Another version may lack the option. The stored check shows whether that matters.
        with suppress(KeyError), warnings.catch_warnings(action="ignore"):
            pandas.set_option(name, value)


def _read_torch(torch: Any) -> Settings:
    dtype = str(torch.get_default_dtype()).removeprefix("torch.")
    return {} if dtype == "float32" else {"default_dtype": dtype}


def _apply_torch(torch: Any, settings: Settings) -> None:
    torch.set_default_dtype(getattr(torch, str(settings["default_dtype"])))


def _read_decimal(decimal: Any) -> Settings:
    settings = {name: getattr(decimal.getcontext(), name) for name in _DECIMAL_DEFAULTS}
    return {} if settings == _DECIMAL_DEFAULTS else settings


def _apply_decimal(decimal: Any, settings: Settings) -> None:
    for name, value in settings.items():
        setattr(decimal.getcontext(), name, value)
        setattr(decimal.DefaultContext, name, value)


_LIBRARIES = {
    "decimal": _Library(_read_decimal, _apply_decimal),
    "pandas": _Library(_read_pandas, _apply_pandas),
    "sklearn": _Library(_read_sklearn, _apply_sklearn),
    "torch": _Library(_read_torch, _apply_torch),
}


def read_settings(modules: Collection[str]) -> dict[str, Settings]:
    """Return the changed settings of the libraries among these modules, by module."""
    changed = {}
    for name, library in _LIBRARIES.items():
        if name not in modules:
            continue
        try:
            settings = library.read(importlib.import_module(name))
        except AttributeError:  # The tables of defaults are private.
            message = f"the global settings of this version of {name} cannot be stored; set them in your function"
            warnings.warn(message, stacklevel=1)
            continue
        if settings:
            changed[name] = settings
    return changed


def apply_settings(settings: Mapping[str, Settings], modules: Collection[str]) -> None:
    """Apply the stored settings of the libraries among these modules to this process."""
    for name, library in _LIBRARIES.items():
        if name in settings and name in modules:
            library.apply(importlib.import_module(name), settings[name])
