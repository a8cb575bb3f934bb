"""The error of `save`."""

from ensemble_runtime.errors import EnsembleError


class SaveError(EnsembleError, ValueError):
    """The ensemble cannot be saved as it is. If the user's code raised an exception, that is the cause."""

    exit_code = 65


class TransformNeededError(Exception):
    """The members cannot read a request's inputs themselves. The message gives the reason; see `direct`."""
