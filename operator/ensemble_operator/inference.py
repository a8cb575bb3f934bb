"""The released path of `ensemblectl.Ensemble`."""

from ensemblectl.inference import DataFrame, Ensemble

__all__ = ["DataFrame", "Ensemble"]
