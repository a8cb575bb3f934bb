"""Defines what a library's package adds to `ensemblectl`, and finds the installed ones."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal

from ensemble_runtime.util.registry import PluginError, Registry

Hook = Literal["importer", "reference", "layout", "evaluator", "signature"]


@dataclass(frozen=True, kw_only=True)
class Integration:
    """The hooks of one library. Each is named as `module:attribute`, and only a command that needs it imports it.

    The reference, the layout and the evaluator apply to an ensemble with a transform whose `type` is the name of the
    integration's entry point.
    """

    importer: str | None = None
    """An `Importer`, with which `init` reads what the library has saved."""
    reference: str | None = None
    """A function from `ServedItems` to a `MemberCheck`, with which `verify` compares the results with the library's."""
    layout: str | None = None
    """A `FileLayout`, which groups the files of `--data` into items."""
    evaluator: str | None = None
    """A function from a `Manifest` and `EvaluateOptions` to an `EvaluatorResult`, which replaces `evaluate`."""
    signature: str | None = None
    """Internal: a function that infers the inputs and the transforms for the model files that the library exports."""


INTEGRATIONS: Registry[Integration] = Registry("ensembles.integrations")


def load_hook(hook: Hook, name: str) -> Any:
    """Import a hook of one integration. Return None if it has no such hook.

    Raises:
        PluginError: The integration is not installed, is invalid, or cannot be imported.
    """
    integration = INTEGRATIONS.load(name)
    if not isinstance(integration, Integration):
        raise PluginError(f"plug-in '{name}' of {INTEGRATIONS.group} must be an instance of Integration")
    target = getattr(integration, hook)
    if target is None:
        return None
    try:
        return pkgutil.resolve_name(target)
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        raise PluginError(f"cannot load the {hook} of integration '{name}' from {target}: {error}") from error


def list_hooks(hook: Hook) -> list[Any]:
    """Return a hook of every integration that has it, in the order of their names."""
    implementations = (load_hook(hook, name) for name in INTEGRATIONS.list_names())
    return list(filter(None, implementations))


def find_hook(hook: Hook, transform_types: Iterable[str]) -> Any:
    """Return the hook for the first of an ensemble's transforms that has one, or None."""
    implementations = (load_hook(hook, name) for name in transform_types if name in INTEGRATIONS)
    return next(filter(None, implementations), None)
