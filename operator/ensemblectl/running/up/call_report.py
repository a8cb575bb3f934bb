"""Shows which share of the calls within a saved `predict` an engine or a cell has served."""

from __future__ import annotations

from collections.abc import Mapping

from ensemble_runtime.config.call_outcomes import Calls, find_main_reason, measure_accelerated_share
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError
from ensemblectl.running.local.serving import RuntimeProcess
from ensemblectl.util.messages import format_names, note

REPORT_SECONDS = 60.0
_MIN_CHANGE = 0.1
"""While the server runs, a share is shown again once it has changed by this much."""


class CallReport:
    """Reads the calls from the statistics of a running server."""

    def __init__(self, runtime: RuntimeProcess) -> None:
        self._runtime = runtime
        self._shown: dict[str, float] = {}

    def show(self) -> None:
        """Log the shares since the start."""
        self._log(self._read_calls())

    def show_if_changed(self) -> None:
        """Log the shares if one of them is new, or differs from the one that was logged."""
        calls = self._read_calls()
        for member, outcomes in calls.items():
            share = measure_accelerated_share(outcomes)
            if member not in self._shown or abs(share - self._shown[member]) >= _MIN_CHANGE:
                self._log(calls)
                return

    def _read_calls(self) -> Mapping[str, Calls]:
        try:
            calls: Mapping[str, Calls] = self._runtime.read_statistics().get("calls", {})
        except (ServerUnreachableError, ServerRefusedError):  # it has exited, or requires an API key
            return {}
        return calls

    def _log(self, calls: Mapping[str, Calls]) -> None:
        groups: dict[str, list[str]] = {}
        for member, outcomes in calls.items():
            self._shown[member] = measure_accelerated_share(outcomes)
            groups.setdefault(_describe_calls(outcomes), []).append(member)
        for description, members in groups.items():
            note(f"{format_names(members)}: {description}")


def _describe_calls(calls: Calls) -> str:
    share = f"{measure_accelerated_share(calls):.0%} of the calls were accelerated"
    reason = find_main_reason(calls)
    return share if reason is None else f"{share}; the main reason for the own method is `{reason}`"
