"""The tree walk that numba compiles. Running this module writes its object code to stdout; see `compiler`.

The kernel takes raw pointers, allocates nothing and checks no index. `walk.WalkedForest` builds its tables. It has two
steps for each tile of rows:

1. Evaluate all distinct splits, as one bit each: 1 if the row goes right. The splits of a numeric feature are sorted,
   so a binary search finds their bits. Those of a category or a missing value are copied from a table.
2. Walk the trees. Children are adjacent, so a step is `left child + bit`, without a branch. A leaf is its own left
   child, and tests bit 0, which is never set. The trees of a block advance together, so that their loads overlap.
"""

from __future__ import annotations

import sys
from typing import Any, TypeVar, cast

import llvmlite.binding as llvm
from numba import cfunc, njit
from numba.core.types import float64, int64, uint32, void
from numba.core.types.misc import CPointer

Pointer = Any
_Function = TypeVar("_Function")

_LATER_STEPS = 2


def _inline(function: _Function) -> _Function:
    return cast(_Function, njit(inline="always")(function))


@_inline
def _count_below(thresholds: Pointer, start: int, count: int, value: float) -> int:
    """Return how many of `count` ascending thresholds are less than a value. There is at least one."""
    position = start
    while count > 1:
        half = count >> 1
        position += half * (thresholds[position + half - 1] < value)
        count -= half
    return position - start + int(thresholds[position] < value)


@_inline
def _evaluate_splits(
    matrix: Pointer,
    row_start: int,
    features: Pointer,
    feature_count: int,
    thresholds: Pointer,
    patterns: Pointer,
    bits: Pointer,
    word: int,
) -> None:
    """Write one row's bits from `word` on. `features` holds the fields of each `walk._FeatureLayout`."""
    for entry in range(0, 6 * feature_count, 6):
        value = matrix[row_start + features[entry]]
        words = features[entry + 1]
        pattern = features[entry + 2]
        first_threshold = features[entry + 3]
        threshold_count = features[entry + 4]
        code_count = features[entry + 5]

        is_present = value == value
        if is_present and code_count == 0:
            rank = _count_below(thresholds, first_threshold, threshold_count, value)
            full_words = rank >> 5
            for i in range(words):
                bits[word + i] = -1 if i < full_words else 0
            bits[word + full_words] = (1 << (rank & 31)) - 1
        else:
            if is_present:
                is_known = thresholds[first_threshold] <= value < code_count
                pattern += words * (2 + int(value) if is_known else 1)
            for i in range(words):
                bits[word + i] = patterns[pattern + i]
        word += words


@_inline
def _step(nodes: Pointer, node: int, bits: Pointer, first_word: int) -> int:
    split = nodes[2 * node]
    goes_right = (bits[first_word + (split >> 5)] >> (split & 31)) & 1
    child: int = nodes[2 * node + 1] + goes_right
    return child


@_inline
def _descend(nodes: Pointer, trees: int, steps: int, bits: Pointer, first_word: int, positions: Pointer) -> None:
    """Move the position in each tree down by some steps."""
    for _ in range(steps):
        for i in range(trees):
            positions[i] = _step(nodes, positions[i], bits, first_word)


@_inline
def _find_leaves(
    nodes: Pointer,
    first_tree: int,
    trees: int,
    steps: int,
    max_depth: int,
    bits: Pointer,
    first_word: int,
    active: Pointer,
    leaves: Pointer,
) -> None:
    """Write the leaves that one row reaches in a block of trees, in any order.

    All trees take the first `steps` steps. After that, the finished ones are dropped every few steps.
    """
    if steps == max_depth:  # nearly complete trees, such as XGBoost's, all finish together
        for i in range(trees):
            leaves[i] = first_tree + i
        _descend(nodes, trees, steps, bits, first_word, leaves)
        return

    for i in range(trees):
        active[i] = first_tree + i
    remaining = trees
    while remaining:
        _descend(nodes, remaining, steps - 1, bits, first_word, active)
        for i in range(remaining):
            node = _step(nodes, active[i], bits, first_word)
            active[i] = 2 * node + (nodes[2 * node] != 0)  # the lowest bit marks an unfinished tree

        # This loop loads no node, because its stores would wait for them, and the next loads for its stores.
        finished = trees - remaining
        kept = 0
        for i in range(remaining):
            marked = active[i]
            # The node goes to both lists, and only one of them grows. A branch would often be mispredicted.
            active[kept] = marked >> 1
            leaves[finished + i - kept] = marked >> 1
            kept += marked & 1
        remaining = kept
        steps = _LATER_STEPS


def add_leaves(
    matrix: Pointer,
    scores: Pointer,
    rows: int,
    sizes: Pointer,
    features: Pointer,
    thresholds: Pointer,
    patterns: Pointer,
    blocks: Pointer,
    nodes: Pointer,
    values: Pointer,
    bits: Pointer,
    active: Pointer,
    leaves: Pointer,
) -> None:
    """Add the values of each row's leaves to its scores. `sizes` holds the fields of `walk._Sizes`."""
    columns = sizes[0]
    score_count = sizes[1]
    leaf_width = sizes[2]
    feature_count = sizes[3]
    block_count = sizes[4]
    row_words = sizes[5]
    tile_rows = sizes[6]
    steps = sizes[7]
    max_depth = sizes[8]

    first_row = 0
    while first_row < rows:
        count = min(tile_rows, rows - first_row)
        for row in range(count):
            start = (first_row + row) * columns
            _evaluate_splits(matrix, start, features, feature_count, thresholds, patterns, bits, row * row_words + 1)

        # The rows are the inner loop, so that a block's nodes stay in the CPU's cache.
        for block in range(block_count):
            first_tree = blocks[3 * block]
            trees = blocks[3 * block + 1]
            first_score = blocks[3 * block + 2]
            for row in range(count):
                _find_leaves(nodes, first_tree, trees, steps, max_depth, bits, row * row_words, active, leaves)
                for score in range(leaf_width):
                    total = 0.0
                    for i in range(trees):
                        total += values[leaves[i] * leaf_width + score]
                    scores[(first_row + row) * score_count + first_score + score] += total
        first_row += count


def compile_kernel() -> bytes:
    """Return an object file that defines the C function `add_leaves`, for any CPU of this architecture.

    Raises:
        RuntimeError: The code would need numba's runtime library.
    """
    floats = CPointer(float64)
    integers = CPointer(int64)
    words = CPointer(uint32)
    tables = (integers, integers, floats, words, integers, words, floats)
    signature = void(floats, floats, int64, *tables, words, words, words)
    function = cfunc(signature, error_model="numpy", forceinline=True)(add_leaves)

    module = llvm.parse_assembly(function.inspect_llvm())
    module.get_function(function.native_name).name = add_leaves.__name__
    external = [each.name for each in module.functions if each.is_declaration and not each.name.startswith("llvm.")]
    if external:
        raise RuntimeError(f"the kernel calls {', '.join(external)}")
    machine = llvm.Target.from_default_triple().create_target_machine(opt=3, jit=True)
    return bytes(machine.emit_object(module))


if __name__ == "__main__":
    sys.stdout.buffer.write(compile_kernel())
