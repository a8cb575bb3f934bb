"""The task that a model's metadata declares, and the declared tasks that no ensemble supports. Pure."""

from __future__ import annotations

from ensemble_runtime.config.outputs import UNSUPPORTED_TASKS
from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Evidence, InspectedModel
from ensemblectl.importing.init.samples import list_output_names
from ensemblectl.importing.init.tasks import DERIVED_KINDS, OutputTask, TaskOptions, parse_task


def read_declared_task(model: InspectedModel) -> OutputTask | None:
    """Return the task in a model's metadata, if it has a supported one."""
    if model.task is None or model.task.task in UNSUPPORTED_TASKS:
        return None
    return parse_task(model.task.task, model.task.source)


def reject_unsupported_tasks(evidence: Evidence, decisions: Decisions) -> None:
    """Reject the models whose declared task cannot be combined, unless the user states another one.

    Raises:
        ModelInvalidError: The message names the model and its task.
    """
    for model in evidence.models:
        if model.task is None or model.task.task not in UNSUPPORTED_TASKS:
            continue
        content = UNSUPPORTED_TASKS[model.task.task]
        problem = f"{model.file}: returns {content} ({model.task.source}), which an ensemble cannot combine"
        if not _has_stated_task(model, evidence.options):
            raise ModelInvalidError(
                f"{problem}; export a model that detects upright boxes or classifies, or pass --task regression to "
                "average the raw outputs"
            )
        decisions.add(f"{problem}; its outputs are combined as --task states, and not as {content}")


def _has_stated_task(model: InspectedModel, options: TaskOptions) -> bool:
    """Return whether `--task` gives the kind of a model's first output. Skipping another output does not."""
    if options.shared or options.detection:
        return True
    tasks = [options.by_output.get(name) for name in list_output_names(model)[:1]]
    return any(task and task.kind not in (None, *DERIVED_KINDS) for task in tasks)
