"""The error of `save`."""

from collections.abc import Mapping

from ensemble_runtime.errors import EnsembleError

CONSTANTS_REMEDY = (
    "compute statistics and categories once from the training data, as in `fillna(train_means)`, a fitted encoder, or "
    "`get_dummies(df).reindex(columns=train_columns, fill_value=0)`"
)


class SaveError(EnsembleError, ValueError):
    """The ensemble cannot be saved as it is. If the user's code raised an exception, that is the cause."""

    exit_code = 65


class UnsendableError(SaveError):
    """The result of a preprocessing function cannot travel to a member."""

    def __init__(self, message: str, function: str = "") -> None:
        super().__init__(message)
        self.function = function


class LastFunctionError(SaveError):
    """`combine` or `postprocess` has raised an exception."""


class TupleResultError(SaveError):
    """The last function has returned a tuple that is not one result for each record."""


class DependenceError(SaveError):
    """A record's result depends on the other rows or on the index, which no fallback can serve."""


def describe_dependence(subject: str) -> DependenceError:
    """Return the error for a step whose result for one record depends on other records."""
    return DependenceError(
        f"the result of {subject} depends on the other rows, and a server batches the records of several requests; "
        f"{CONSTANTS_REMEDY}"
    )


class TransformNeededError(Exception):
    """The members cannot read a request's inputs themselves. The message gives the reason; see `direct`."""


class ReproductionError(SaveError):
    """A stored project fails, or gives other results than the original, even without members."""


class UnconvertedError(Exception):
    """Some models of a project have no format with engines."""

    def __init__(self, causes: Mapping[str, str]) -> None:
        super().__init__(", ".join(causes))
        self.causes = causes
        """By the name of each model."""


class MemberEffectError(SaveError):
    """A member writes or sends something, which no fallback can serve."""
