"""The entry point of the process that runs the modules of one GPU."""

from __future__ import annotations

from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.codes import FAILED, LOADING


def run_module_cells(arena: Arena, process: int) -> int:
    """Serve the cells of a process. Return an exit code only if it cannot serve."""
    config = arena.config
    cells = arena.geometry.processes[process]
    device = next(device for device in config.devices if device.name == config.cells[cells[0]].device)
    try:
        arena.observed[process].set(bind(device))
        for cell in cells:
            arena.state[cell] = LOADING
        from ensemble_runtime.server.cells.modules.server import ModuleServer  # it imports torch, after `bind`

        ModuleServer(arena, process).serve()
    except EnsembleError as error:
        for cell in cells:
            arena.errors[cell].set(str(error))
            arena.state[cell] = FAILED
        return error.exit_code
    return 0
