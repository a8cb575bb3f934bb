"""The model owner's toolkit: the `ensemblectl` command and the Python API.

It imports both the control plane and the runtime, and neither imports it. Only the names in `__all__` are public.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ensemblectl.inference import Ensemble
else:

    def __getattr__(name: str) -> object:
        # Every command imports this package, and most do not need the API.
        if name != "Ensemble":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from ensemblectl.inference import Ensemble

        return Ensemble


__all__ = ["Ensemble"]
