"""Errors of the client and of local serving, each with its own exit code."""

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.processes.lifetime import describe_exit


class ServerUnreachableError(EnsembleError):
    """The connection to the server failed or was closed."""

    exit_code = 74


class ServerRefusedError(EnsembleError):
    """The inference server or the Kubernetes API returned an error, or the response violates the protocol."""

    exit_code = 76

    def __init__(self, message: str, status: int | None = None) -> None:
        """Store the message, and the HTTP status of a failed inference request."""
        super().__init__(message)
        self.status = status


class RuntimeEndedError(EnsembleError):
    """The runtime process exited unexpectedly. Carries its exit code; its message is already on stderr."""

    def __init__(self, code: int) -> None:
        super().__init__(f"the runtime {describe_exit(code)}" + ("; see its error above" if code > 0 else ""))
        self.exit_code = code if code > 0 else 1


class ClusterConfigError(EnsembleError):
    """No usable kubeconfig was found."""

    exit_code = 78
