"""The result of `save`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

MODULE_FORMAT = "torch module"
"""Stands in `formats` for a member without an export."""


@dataclass(frozen=True)
class SaveReport:
    """The files and checks of one `save`, which has printed this report's text."""

    manifest: Path
    formats: Mapping[str, str]
    """The format of each member, by its name in `members`."""
    records: int
    """The number of records of `data` whose results are stored."""
    total_records: int
    largest_difference: float | None
    """A bound on that between the served results and those of the user's own objects, apart from `flipped`.

    It is None with `verify=False`, with a `side_effect`, and if the results have changed with the clock during `save`.
    """
    warnings: Sequence[str]
    """One message for each Python member, large captured object, guess and limit."""
    flipped: Mapping[str, int] = field(default_factory=dict)
    """By result, the number of stored records for which a member's rounding in the server has crossed a boundary."""
    was_served: bool = False
    acceleration: Mapping[str, str] = field(default_factory=dict)
    """For each member, whether it has engines. The text starts with "accelerated" or "not accelerated"."""
    devices: Sequence[str] = ()
    """The devices on which the members were verified: "CPU", or "GPU" with its type."""
    restart_cause: str | None = None
    """Why a server of the folder's earlier version cannot switch in place. Empty if it can; None for a new folder."""
    calls: Mapping[str, str] = field(default_factory=dict)
    """With `predict`: for each model, which of its calls are planned. Or why none is."""
    placement: str = ""
    """With a `predict` that has used a GPU: whether its workers run on GPUs, or only its members."""
    precisions: Mapping[str, str] = field(default_factory=dict)
    """A description for each member that computes in 16 bits."""
    padding: Mapping[str, str] = field(default_factory=dict)
    """For each member that gets tokens and a mask: whether texts of different lengths share its batches."""
    speedups: Mapping[str, float] = field(default_factory=dict)
    """For each member that the check has timed in-process: the time of the model's own method over its own."""
    project: Sequence[str] = ()
    """For a project: one line for what is stored, and one for each reason to leave files out."""
    estimators: Sequence[str] | None = ()
    """The classes of scikit-learn that the check's workers have accelerated without a member.

    It is None if there may be some, but no server has run the function.
    """
    variables: Sequence[str] = ()
    """One line for the environment variables with a default, and one for the required ones."""
    paths: Sequence[str] = ()
    """One line for the paths that a server reads from its machine, and one for those that it writes."""
    side_effect: str | None = None
    """The first one that a record has had. The functions then run only for a client's record."""
    has_outside_effects: bool = False
    """Whether they write or send something, and not only keep state or draw random results."""
    state: str | None = None
    """The state that the functions keep between records. They then get one worker."""
    record_limit: str = ""
    """The reason, if `records` is below `total_records`."""
    pods_can_switch: bool = False
    """Whether the earlier version's manifest gives its pods the memory and the sidecars for a switch in place."""
    is_app: bool = False
    """Whether the project is a web app."""
    modules: Mapping[str, str] = field(default_factory=dict)
    """Where each torch module runs on a GPU, or why it has no member there."""
    is_wsgi: bool = False
    workers: str = ""
    """For a web app: its processes and threads, and what further ones would gain."""

    def __str__(self) -> str:
        formats = ", ".join(f"{count} {name}" for name, count in Counter(self.formats.values()).items())
        lines = [f"saved {self.manifest} (members: {formats})", self._describe_check()]
        if self.side_effect is not None:
            runs = ", and each record of `data` at most twice" if self.has_outside_effects else ""
            outcome = "the functions run only for a client's record, and no server checks them"
            if self.is_app:
                outcome = "a server calls the app only for a client's request, and checks only its members"
            lines.append(f"{self.side_effect}, so no synthetic record has run{runs}; {outcome}")
        if self.workers:
            lines.append(self.workers)
        elif self.state is not None:
            lines.append(
                f"a replica has one worker, because {self.state}; if each worker may have its own state, set "
                "`serving.transformWorkers`"
            )
        lines += self.project
        lines += self.paths
        lines += self.variables
        lines.append(f"the folder holds {self.records:,} records of `data`; `push` uploads those that replicas check")
        if self.devices:
            lines.append(f"verified on: {', '.join(self.devices)}")
        if self.placement:
            lines.append(self.placement)
        lines += _group_lines(self.calls)
        lines += _group_lines(self.modules)
        lines += _group_lines(self.precisions)
        lines += _group_lines(self.padding)
        lines += _group_lines(self.acceleration)
        if self.estimators is None:
            lines.append("scikit-learn estimators without a member may be accelerated; `up` shows which")
        elif self.estimators:
            lines.append(f"{', '.join(self.estimators)}: accelerated without a member, where that is faster")
        if self.speedups:
            factors = ", ".join(f"{name} {speedup:.1f}" for name, speedup in self.speedups.items())
            lines.append(f"speedup over the own method on this machine, where the faster one serves: {factors}")
        if self.restart_cause is not None:
            lines.append(self._describe_update())
        lines += [f"warning: {warning}" for warning in self.warnings]
        return "\n".join(lines)

    def _describe_update(self) -> str:
        if self.restart_cause:
            return f"this version needs a restart or new pods: {self.restart_cause}"
        if self.pods_can_switch:
            return "this version can replace the earlier one in place"
        return "`up --watch` can switch to this version; pods may be replaced unless they have rollout.inPlace: true"

    def _describe_check(self) -> str:
        records = f"{self.records:,} of {self.total_records:,}" if self.records < self.total_records else self.records
        outcome = f"not served yet; on Linux, run `ensemblectl verify {self.manifest}`"
        if self.largest_difference is not None:
            outcome = f"the server matches plain Python on {records} records, within {self.largest_difference:.2g}"
        elif self.was_served and self.side_effect is not None:
            outcome = f"the server starts, and its members match the recorded calls of {records} records"
        elif self.was_served:
            outcome = "the results change with the clock, so only the other steps were compared; these match"
        if self.flipped:
            outcome += f", except for flipped results ({sum(self.flipped.values()):,})"
        if self.was_served and self.records < self.total_records:
            outcome += f"; not on all, because {self.record_limit}"
        return outcome

    def _ipython_display_(self) -> None:
        """Show nothing in a notebook, where the text has just been printed."""


def _group_lines(descriptions: Mapping[str, str]) -> list[str]:
    """Return one line for all members with the same description, such as the folds of a model."""
    groups: dict[str, list[str]] = {}
    for name, description in descriptions.items():
        groups.setdefault(description, []).append(name)
    return [f"{', '.join(names)}: {description}" for description, names in groups.items()]
