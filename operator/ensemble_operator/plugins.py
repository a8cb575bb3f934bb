"""The released path of `ensemblectl.plugins`."""

from ensemblectl.plugins import *  # noqa: F403
from ensemblectl.plugins import __all__ as __all__
