"""The task of an output, which is what a rule decides, and the syntax of `--task`. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from ensemble_runtime.config import Predictions
from ensemble_runtime.config.base import DetectionLayout, OutputKind, Spread
from ensemble_runtime.errors import ManifestError
from ensemblectl.importing.init.names import to_snake_case

CLASSIFYING_KINDS = (OutputKind.MULTI_CLASS, OutputKind.BINARY, OutputKind.MULTI_LABEL, OutputKind.SEGMENTATION)
DERIVED_KINDS = (OutputKind.LABEL, OutputKind.UNCERTAINTY)
"""The kinds that can be computed from the combined probabilities of another output."""
TASK_OPTION = "--task"

_KINDS: dict[str, OutputKind | None] = {
    **{kind.lower(): kind for kind in OutputKind},
    "classification": OutputKind.MULTI_CLASS,
    "quantile": OutputKind.QUANTILES,
    "skip": None,
}
_SPREADS = {
    **{spread.lower(): spread for spread in Spread},
    "var": Spread.VARIANCE,
    "std": Spread.STD_DEV,
    "logvar": Spread.LOG_VARIANCE,
    "logstd": Spread.LOG_STD_DEV,
}
_LAYOUTS = {layout.lower(): layout for layout in DetectionLayout}
_WORD_SEPARATOR = re.compile(r"[\s_]|(?<=[a-z])-(?=[a-z])")


@dataclass(frozen=True)
class OutputTask:
    """A decision on an output: its kind, the reason, and the parameters of that kind."""

    kind: OutputKind | None
    """None leaves the output out."""
    reason: str
    """Printed after `evidence:` in the report."""
    is_guess: bool = False
    """A guess is a warning, and an error with `--strict`."""
    predictions: Predictions | None = None
    axis: int | None = None
    spread: Spread | None = None
    quantiles: tuple[float, ...] | None = None
    layout: DetectionLayout | None = None
    mean: str | None = None
    """For a variance, the name of the output that holds the mean."""


@dataclass(frozen=True)
class TaskOptions:
    """The parsed `--task` options."""

    shared: OutputTask | None
    """`--task KIND`."""
    by_output: Mapping[str, OutputTask]
    """`--task OUTPUT=KIND`."""

    @property
    def tasks(self) -> list[OutputTask]:
        """All tasks that give a kind, which excludes `skip`."""
        return [task for task in (self.shared, *self.by_output.values()) if task and task.kind]

    @property
    def detection(self) -> OutputTask | None:
        """The first option that asks for detection."""
        return next((task for task in self.tasks if task.kind is OutputKind.DETECTION), None)

    def is_skipped(self, name: str) -> bool:
        """Return whether the user leaves an output out."""
        return name in self.by_output and self.by_output[name].kind is None


def parse_task_options(texts: Mapping[str, str]) -> TaskOptions:
    """Parse the values of `--task`, given by output name; the key "" is the option without a name.

    Raises:
        ManifestError: A value is invalid, or lacks the output that it applies to.
    """
    by_output = {name: parse_task(text) for name, text in texts.items()}
    shared = by_output.pop("", None)
    if shared and shared.kind in (None, OutputKind.VARIANCE, *DERIVED_KINDS):
        raise ManifestError(f"--task: '{texts['']}' applies to one output; pass --task OUTPUT={texts['']}")
    return TaskOptions(shared, by_output)


def parse_task(text: str, reason: str = TASK_OPTION) -> OutputTask:
    """Parse `KIND[:DETAIL...]`, such as `binary:logits`, `quantiles:0.1,0.5,0.9` or `segmentation:axis=2`.

    Raises:
        ManifestError: The kind is unknown, or a detail does not apply to it.
    """
    name, *details = _WORD_SEPARATOR.sub("", text.lower()).split(":")
    name = name.removesuffix("classification") or name
    if name not in _KINDS:
        raise ManifestError(f"--task: got '{text}', expected one of {', '.join(map(format_kind, OutputKind))}, skip")
    task = OutputTask(_KINDS[name], reason)
    for detail in details:
        detailed = _apply_detail(task, detail)
        if detailed is None:
            raise ManifestError(
                f"--task: got '{text}', expected e.g. binary:logits, multi-label:probabilities, segmentation:axis=0, "
                f"variance:log-std, quantiles:0.1,0.5,0.9 or detection:LAYOUT ({', '.join(DetectionLayout)})"
            )
        task = detailed
    return task


def _apply_detail(task: OutputTask, detail: str) -> OutputTask | None:
    """Return the task with the parameter that a detail sets; None if its kind has no such parameter."""
    if task.kind in CLASSIFYING_KINDS and detail in ("logits", "probabilities"):
        return replace(task, predictions=Predictions(detail))
    has_axis = task.kind in (*CLASSIFYING_KINDS, OutputKind.MEAN_VARIANCE, OutputKind.QUANTILES)
    if has_axis and re.fullmatch(r"axis=-?\d", detail):
        return replace(task, axis=int(detail.removeprefix("axis=")))
    if task.kind in (OutputKind.VARIANCE, OutputKind.MEAN_VARIANCE) and detail in _SPREADS:
        return replace(task, spread=_SPREADS[detail])
    if task.kind is OutputKind.QUANTILES and re.fullmatch(r"0?\.\d+(,0?\.\d+)*", detail):
        return replace(task, quantiles=tuple(map(float, detail.split(","))))
    if task.kind is OutputKind.DETECTION and detail in _LAYOUTS:
        return replace(task, layout=_LAYOUTS[detail])
    return None


def format_kind(kind: OutputKind) -> str:
    """Return a kind as `--task` spells it."""
    return to_snake_case(kind).replace("_", "-")


def format_levels(task: OutputTask) -> str:
    """Return the quantile levels as `--task` spells them; empty for other kinds."""
    return ",".join(map(str, task.quantiles or ()))
