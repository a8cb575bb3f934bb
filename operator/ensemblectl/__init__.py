"""The model owner's toolkit: the `ensemblectl` command and the Python API.

It imports both the control plane and the runtime, and neither imports it. Only the names in `__all__` are public.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ensemblectl.running.inference import Ensemble, Explanations
    from ensemblectl.saving.api import SaveReport, save
else:
    _MODULES = {
        "Ensemble": "running.inference",
        "Explanations": "running.inference",
        "SaveReport": "saving.api",
        "save": "saving.api",
    }

    def __getattr__(name: str) -> object:
        # Every command imports this package, and most do not need the API.
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        from ensemble_runtime.util.optional_dependencies import install_hint

        try:
            return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError(install_hint(error) or str(error), name=error.name) from error


__all__ = ["Ensemble", "Explanations", "SaveReport", "save"]
