"""Watches when a project loads its torch modules. The process of a GPU must load them too, in a further import."""

from __future__ import annotations

import gc
import sys
import threading
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ensemblectl.saving.project.discovery import FoundModel
from ensemblectl.saving.reading.definition import Kind, LiveModel, find_kind
from ensemblectl.saving.reading.project import ModuleLoading

_IDLE_THREADS = ("AnyIO", "ThreadPoolExecutor", "asyncio", "pydevd")
"""The names of threads that only wait for work begin like this."""


class LoadingWatch:
    """Create it after the import, and call `mark_started` after the lifespan of a web app has started."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._imported = _find_loaded_modules()
        self._started = self._imported
        self._thread: str | None = None

    def mark_started(self, *, is_app: bool) -> None:
        """Note what exists before the first record."""
        if is_app:
            self._started = _find_loaded_modules()
        self._thread = next((thread.name for thread in threading.enumerate() if _does_own_work(thread)), None)

    def describe_modules(self, models: Mapping[str, FoundModel]) -> tuple[list[LiveModel], ModuleLoading]:
        """Return the torch modules among some models, which are not copied, and when they were loaded."""
        modules = {}
        for name, found in models.items():
            if find_kind(name, found.model) is Kind.TORCH and not found.identity.is_weight_set:
                modules[name] = found.model
        loading = ModuleLoading(
            root=str(self._root),
            identities={name: models[name].identity for name in modules},
            after_import={name for name, module in modules.items() if id(module) not in self._imported},
            in_records={name for name, module in modules.items() if id(module) not in self._started},
            thread=self._thread,
        )
        return [LiveModel(name, name, Kind.TORCH, module, module, 0) for name, module in modules.items()], loading


def _find_loaded_modules() -> Mapping[int, Any]:
    """Return the torch modules that exist, by their `id`."""
    torch = sys.modules.get("torch")
    modules = weakref.WeakValueDictionary[int, Any]()
    if torch is None:
        return modules
    for value in gc.get_objects():
        if issubclass(type(value), torch.nn.Module):
            modules[id(value)] = value
    return modules


def _does_own_work(thread: threading.Thread) -> bool:
    is_library_monitor = type(thread).__module__.partition(".")[0] in ("tqdm", "ensemblectl", "ensemble_runtime")
    is_idle = thread.name.startswith(_IDLE_THREADS) or is_library_monitor
    return thread is not threading.main_thread() and not is_idle
