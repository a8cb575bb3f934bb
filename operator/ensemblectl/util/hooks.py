"""Finds the functions that integrations register as LIBRARY.HOOK in the entry-point group ``ensembles.hooks``.

Each hook has its own entry point, so that reading metadata does not import torch. Its caller defines its type:

- `metadata`: `describe.metadata.ReadMetadata`
- `export`: `export.models.ExportRepository`
- `architecture`: `export.checkpoint.BuildArchitecture`
- `reference`: `verify.references.check.ChooseReference`
- `photo-reference`: `verify.references.libraries.photos.OpenPhotoReference`
"""

from __future__ import annotations

from typing import Any

from ensemble_runtime.util.optional_dependencies import install_hint
from ensemble_runtime.util.registry import PluginError, Registry

HOOKS: Registry[Any] = Registry("ensembles.hooks")


def load_hooks(hook: str) -> list[Any]:
    """Return the function of every library that has a hook, in the order of the libraries' names."""
    return [HOOKS.load(name) for name in HOOKS.list_names() if name.endswith(f".{hook}")]


def require_hook(library: str, hook: str) -> Any:
    """Return one library's function.

    Raises:
        PluginError: The library's integration is not installed.
        ImportError: The library itself is not installed.
    """
    if f"{library}.{hook}" not in HOOKS:
        raise PluginError(f"needs the integration '{library}', which is not installed; reinstall ensemblectl")
    try:
        return HOOKS.load(f"{library}.{hook}")
    except PluginError as error:
        if isinstance(error.__cause__, ImportError) and install_hint(error.__cause__):
            raise error.__cause__ from None  # the caller names the extra to install
        raise
