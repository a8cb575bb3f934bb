"""The exception hierarchy. Each class carries the exit code of the process.

Exit codes follow sysexits.h where it has a matching meaning, so that scripts and probes can distinguish the causes.
"""


class EnsembleError(Exception):
    """A failure that is reported to the user as one line, without a traceback."""

    exit_code = 1


class ManifestError(EnsembleError):
    """The manifest or the runtime configuration is invalid. The message names the field."""

    exit_code = 65


class DataError(EnsembleError):
    """The input data cannot be read, or does not match the ensemble's inputs."""

    exit_code = 65

    def __init__(self, message: str, option: str = "") -> None:
        """Store the message; `option` is a command-line option that also resolves the error."""
        super().__init__(f"{message}, or pass {option}" if option else message)
        self.message = message


class ModelUnavailableError(EnsembleError):
    """A model cannot be fetched: the file is missing, or the download was rejected or failed."""

    exit_code = 66


class ModelNotCachedError(ModelUnavailableError):
    """The file of a pinned model is not in the cache, and cannot be fetched either."""


class ModelEvictedError(EnsembleError):
    """A previously fetched model was evicted from the cache, and must be fetched again."""

    exit_code = 75


class DigestMismatchError(EnsembleError):
    """A model's SHA-256 digest differs from the one in the manifest."""

    exit_code = 67


class ModelInvalidError(EnsembleError):
    """A model cannot be parsed, requires pickle while `allowPickle` is false, or does not match the manifest."""

    exit_code = 68


class DeviceUnavailableError(EnsembleError):
    """A device that the plan names is not on this machine."""

    exit_code = 69


class OutOfMemoryError(EnsembleError):
    """The members do not fit into the devices, or the arena does not fit into shared memory."""

    exit_code = 70


class SharedMemoryError(EnsembleError):
    """The arena's shared memory cannot be allocated. The message states the required size."""

    exit_code = 71


class PortTakenError(EnsembleError):
    """The address to listen on is in use."""

    exit_code = 72


class StartupError(EnsembleError):
    """A process of the runtime ended before it was ready."""

    exit_code = 73


class VerificationError(EnsembleError):
    """Predictions differ from the library's, from the expected or stored ones, or on a GPU from those on a CPU."""

    exit_code = 79


class UnverifiedError(EnsembleError):
    """A reference exists but cannot run, or with `--strict` a prediction is unverified for any reason."""

    exit_code = 80
