"""Stand-ins for the scheduler, in a module that the planning process can import."""

import os
import time
from pathlib import Path

from ensemble_operator.controller.decision import (
    ClusterOverview,
    Decision,
    Decisions,
    Shortage,
)


def echo_failures():
    """Return each profiling failure of the input, doubled, as the waiting reason of a decision."""
    return lambda state, deadline: Decisions(
        {key: Decision(shortage=Shortage(2 * error)) for key, error in state.profiling_failures.items()}
    )


def report_pid():
    return lambda state, deadline: Decisions(overview=ClusterOverview(pool_shapes=str(os.getpid())))


def fail_on_request():
    """Raise if the input's `pool_shapes` is 'raise', and exit if it is 'exit'."""

    def decide(state, deadline):
        if state.pool_shapes == "raise":
            raise ValueError("requested")
        if state.pool_shapes == "exit":
            os._exit(3)
        return Decisions(overview=ClusterOverview(pool_shapes="alive"))

    return decide


def plan_until_released():
    """Create the file that the input's `pool_shapes` names, and return once the test has deleted it."""

    def decide(state, deadline):
        gate = Path(state.pool_shapes)
        gate.touch()
        while gate.exists():
            time.sleep(0.01)
        return Decisions()

    return decide
