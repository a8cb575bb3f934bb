"""Builds an executor around torch modules, and sends it calls."""

from __future__ import annotations

import torch

from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.models.modules.executor import ModuleExecutor
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree, flatten, rebuild


class Bench:
    """An executor that logs the calls of each batch."""

    def __init__(self, *, device="cpu", max_rows=8, convention=None, **modules):
        self.executor = ModuleExecutor(torch.device(device), returns_to_host=True)
        self.batches = []
        self.executor.on_batch = self.batches.append
        for name, module in modules.items():
            runner = ModuleRunner(name, module, module, convention or Convention(), self.executor.device, max_rows)
            self.executor.add_runner(runner)

    def warm_up(self, *args, **kwargs):
        """Warm all modules up with some arguments."""
        self.executor.warm_up(tuple(self.executor.runners), [flatten((args, kwargs))])
        self.batches.clear()

    def send(self, *arguments):
        """Send a call for each tuple of arguments at once, and return the first module's outputs or errors."""
        calls = [Call(tuple(self.executor.runners), flatten((args, {}))) for args in arguments]
        self.executor.run(*calls)
        return [read_result(call, call.members[0]) for call in calls]

    def count_calls(self):
        """Return the number of calls in each batch since the last time."""
        counts = [len(batch.jobs) for batch in self.batches]
        self.batches.clear()
        return counts


def read_result(call, member):
    """Return a member's output, or its error."""
    result = call.results[member]
    return rebuild(result, "cpu") if isinstance(result, Tree) else result
