"""Times one kernel for tree_kernel.py: that of the instruction set in the argument, or else the walk of 0.5.0.

It reads pickled requests from stdin. A forest and a matrix get their scores, and become the subject of later requests.
A batch size and a duration get the CPU microseconds per row.
"""

import pickle
import sys
import time
from collections.abc import Callable

import numpy as np

from ensemble_runtime.backends.trees.model import Forest
from ensemble_runtime.engines.trees import compiler, walk
from ensemble_runtime.engines.trees.nodes import Nodes

Kernel = Callable[[np.ndarray], np.ndarray]


def build_kernel(nodes: Nodes) -> Kernel:
    """Return the function from a matrix to its scores."""
    if len(sys.argv) == 1:
        return walk.WalkedForest(nodes).add_up
    from ensemble_runtime.engines.trees.compiled import CompiledForest

    (instruction_set,) = (each for each in compiler.list_instruction_sets() if each.name == sys.argv[1])
    return CompiledForest(nodes, instruction_set).add_up


def time_rows(kernel: Kernel, matrix: np.ndarray, size: int, seconds: float) -> float:
    """Return the CPU microseconds per row, with different rows in successive batches."""
    started = time.thread_time()
    rows = 0
    while (spent := time.thread_time() - started) < seconds:
        first = rows % len(matrix)
        kernel(matrix[first : first + size])
        rows += size
    return 1e6 * spent / rows


def serve_requests() -> None:
    """Respond until stdin is closed."""
    while sys.stdin.buffer.peek():
        request = pickle.load(sys.stdin.buffer)
        if isinstance(request[0], Forest):
            forest, matrix = request
            kernel = build_kernel(Nodes(forest, matrix.shape[1], matrix.dtype))
            response = kernel(matrix)
        else:
            response = time_rows(kernel, matrix, *request)
        pickle.dump(response, sys.stdout.buffer)
        sys.stdout.flush()


if __name__ == "__main__":
    serve_requests()
