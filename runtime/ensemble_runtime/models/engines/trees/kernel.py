"""The tree kernels that numba compiles. Running this module writes their object code to stdout; see `compiler`.

Both take raw pointers, allocate nothing and check no index.

`add_leaves` walks the trees for one row at a time. `walk.WalkedForest` builds its tables. For each tile of rows:

1. Evaluate all distinct splits, as one bit each: 1 if the row goes right. The splits of a numeric feature are sorted,
   so a binary search finds their bits. Those of a category or a missing value are copied from a table.
2. Walk the trees. Children are adjacent, so a step is `left child + bit`, without a branch. A leaf is its own left
   child, and tests bit 0, which is never set. The trees of a block advance together, so that their loads overlap.

`add_leaves_simd` evaluates every split for a block of rows, with one byte of a vector for each row. `simd.SimdForest`
builds its tables. For each tile of rows:

1. Bin the features. A value's code is its rank among the thresholds, or its category. A table maps the code to one or
   more bytes, the bins, such that each split sends a row right if `bin & mask > limit`.
2. Grow each tree as it was trained. All rows start in leaf 0. Split number k divides one of the leaves so far: its rows
   that go right move to the new leaf k, and the others stay. The leaf numbers never leave the CPU's registers.
"""

from __future__ import annotations

import json
import sys
from typing import Any, TypeVar, cast

import llvmlite.binding as llvm
from llvmlite import ir
from numba import cfunc, njit
from numba.core import cgutils
from numba.core.types import float64, int64, uint8, uint32, void
from numba.core.types.misc import CPointer
from numba.extending import intrinsic

Pointer = Any
_Function = TypeVar("_Function")

_LATER_STEPS = 2
# `simd` has the same constants. It cannot import them, because processes do not import numba.
_BLOCK_ROWS = 64
_GROUP_TREES = 4
_SPLIT_FIELDS = 4
_WORD_BINS = 4
_VECTOR = ir.VectorType(ir.IntType(8), _BLOCK_ROWS)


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


def _type_advance(_context: Any, pointer: Any, count: Any) -> Any:
    return pointer(pointer, int64), lambda _context, builder, _signature, values: builder.gep(values[0], values[1:])


_advance: Any = intrinsic(_type_advance)
"""Returns a pointer to a later element, which numba's own operators cannot."""


@_inline
def _rank_values(values: Pointer, rows: int, thresholds: Pointer, count: int, codes: Pointer) -> None:
    """Write the code of each number. The rows take each step of the binary search together, so their loads overlap."""
    for row in range(rows):
        codes[row] = 0
    while count > 1:
        half = count >> 1
        for row in range(rows):
            codes[row] += half * (thresholds[codes[row] + half - 1] < values[row])
        count -= half
    for row in range(rows):
        value = values[row]
        rank = codes[row] + (thresholds[codes[row]] < value)
        codes[row] = 1 + rank if value == value else 0


@_inline
def _code_categories(values: Pointer, rows: int, lowest_value: float, code_count: int, codes: Pointer) -> None:
    """Write the code of each category: 0 if it is missing, and 1 if it is unknown."""
    for row in range(rows):
        value = values[row]
        is_known = lowest_value <= value < code_count
        codes[row] = 2 + int(value) if is_known else int(value == value)


def _broadcast(builder: Any, word: Any, count: int) -> Any:
    """Emit a vector that repeats a 32-bit integer."""
    zeros = ir.VectorType(word.type, count)(None)
    single = builder.insert_element(zeros, word, word.type(0))
    return builder.shuffle_vector(single, single, zeros)


def _emit_byte_copy(_context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
    """Emit `_copy_bytes` as LLVM vectors."""
    words, shift, destination = arguments
    wide = ir.VectorType(ir.IntType(32), _BLOCK_ROWS)
    loaded = builder.load(builder.bitcast(words, wide.as_pointer()), align=4)
    narrow = builder.trunc(builder.lshr(loaded, _broadcast(builder, shift, _BLOCK_ROWS)), _VECTOR)
    builder.store(narrow, builder.bitcast(destination, _VECTOR.as_pointer()), align=_BLOCK_ROWS)


def _type_byte_copy(_context: Any, words: Any, shift: Any, destination: Any) -> Any:
    return void(words, uint32, destination), _emit_byte_copy


_copy_bytes: Any = intrinsic(_type_byte_copy)
"""Writes the byte at some bit of each of a block's words to a vector."""


@_inline
def _bin_feature(
    feature: Pointer,
    thresholds: Pointer,
    table: Pointer,
    values: Pointer,
    rows: int,
    codes: Pointer,
    words: Pointer,
    bins: Pointer,
) -> None:
    """Write a feature's bins for a block of its values. `feature` holds the fields of a `simd._FeatureLayout`."""
    bin_count = feature[1]
    entries = _advance(table, feature[2])
    first_threshold = feature[3]
    code_count = feature[4]
    is_categorical = feature[5]

    if is_categorical:
        _code_categories(values, rows, thresholds[first_threshold], code_count - 2, codes)
    else:
        _rank_values(values, rows, _advance(thresholds, first_threshold), code_count - 2, codes)
    for first in range(0, bin_count, _WORD_BINS):
        for row in range(rows):
            words[row] = entries[codes[row]]
        for i in range(min(_WORD_BINS, bin_count - first)):
            _copy_bytes(words, 8 * i, _advance(bins, (first + i) * _BLOCK_ROWS))
        entries = _advance(entries, code_count)


def _emit_split_loop(_context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
    """Emit `_apply_splits` as LLVM vectors, which become the widest instructions that each instruction set has."""
    splits, steps, bins, leaves = arguments
    index = ir.IntType(64)

    def locate_vector(pointer: Any, offset: Any) -> Any:
        return builder.bitcast(builder.gep(pointer, [offset]), _VECTOR.as_pointer())

    def broadcast(word: Any) -> Any:
        return builder.bitcast(_broadcast(builder, word, _BLOCK_ROWS // 4), _VECTOR)

    tree_leaves = [cgutils.alloca_once_value(builder, _VECTOR(None)) for _ in range(_GROUP_TREES)]
    last_leaf = cgutils.alloca_once_value(builder, _VECTOR(None))
    with cgutils.for_range(builder, steps) as loop:
        new_leaf = builder.add(builder.load(last_leaf), _VECTOR([1] * _BLOCK_ROWS))
        builder.store(new_leaf, last_leaf)
        step = builder.mul(loop.index, index(_GROUP_TREES * _SPLIT_FIELDS))
        for tree, variable in enumerate(tree_leaves):
            split = builder.gep(splits, [builder.add(step, index(tree * _SPLIT_FIELDS))])
            offset, mask, limit, leaf = (builder.load(builder.gep(split, [index(i)])) for i in range(_SPLIT_FIELDS))
            row_bins = builder.load(locate_vector(bins, builder.zext(offset, index)), align=_BLOCK_ROWS)
            row_leaves = builder.load(variable)
            goes_right = builder.icmp_signed(">", builder.and_(row_bins, broadcast(mask)), broadcast(limit))
            is_in_leaf = builder.icmp_signed("==", row_leaves, broadcast(leaf))
            builder.store(builder.select(builder.and_(is_in_leaf, goes_right), new_leaf, row_leaves), variable)
    for tree, variable in enumerate(tree_leaves):
        builder.store(builder.load(variable), locate_vector(leaves, index(tree * _BLOCK_ROWS)), align=_BLOCK_ROWS)


def _type_split_loop(_context: Any, splits: Any, steps: Any, bins: Any, leaves: Any) -> Any:
    return void(splits, int64, bins, leaves), _emit_split_loop


_apply_splits: Any = intrinsic(_type_split_loop)
"""Writes the leaf that each row of a block reaches in each tree of a group."""


@_inline
def _add_values(values: Pointer, steps: int, leaves: Pointer, rows: int, scores: Pointer, score_count: int) -> None:
    """Add the values of a group's leaves, which have the shape (trees, steps), to one score of each row."""
    for row in range(rows):
        total = scores[row * score_count]
        for tree in range(_GROUP_TREES):
            total += _advance(values, tree * steps)[leaves[tree * _BLOCK_ROWS + row]]
        scores[row * score_count] = total


def add_leaves_simd(
    matrix: Pointer,
    scores: Pointer,
    rows: int,
    sizes: Pointer,
    features: Pointer,
    thresholds: Pointer,
    table: Pointer,
    groups: Pointer,
    splits: Pointer,
    values: Pointer,
    column: Pointer,
    codes: Pointer,
    words: Pointer,
    bins: Pointer,
    leaves: Pointer,
) -> None:
    """Add the values of each row's leaves to its scores. `sizes` holds the fields of `simd._Sizes`."""
    columns = sizes[0]
    score_count = sizes[1]
    leaf_width = sizes[2]
    feature_count = sizes[3]
    group_count = sizes[4]
    row_bins = sizes[5]
    tile_rows = sizes[6]

    first_row = 0
    while first_row < rows:
        count = min(tile_rows, rows - first_row)
        first_bin = 0
        for i in range(feature_count):
            feature = _advance(features, 6 * i)
            for block_row in range(0, count, _BLOCK_ROWS):
                block_rows = min(_BLOCK_ROWS, count - block_row)
                first_value = (first_row + block_row) * columns + feature[0]
                for row in range(block_rows):
                    column[row] = matrix[first_value + row * columns]
                block_bins = _advance(bins, block_row * row_bins + first_bin * _BLOCK_ROWS)
                _bin_feature(feature, thresholds, table, column, block_rows, codes, words, block_bins)
            first_bin += feature[1]

        # The blocks are the inner loop, so that a group's splits and values stay in the CPU's cache.
        for group in range(group_count):
            first_step = groups[3 * group]
            steps = groups[3 * group + 1]
            first_score = groups[3 * group + 2]
            group_splits = _advance(splits, (first_step + 1) * _GROUP_TREES * _SPLIT_FIELDS)  # leaf 0 needs no split
            for block_row in range(0, count, _BLOCK_ROWS):
                block_rows = min(_BLOCK_ROWS, count - block_row)
                _apply_splits(group_splits, steps - 1, _advance(bins, block_row * row_bins), leaves)
                for score in range(leaf_width):
                    group_values = _advance(values, (first_step * leaf_width + score * steps) * _GROUP_TREES)
                    block_scores = _advance(scores, (first_row + block_row) * score_count + first_score + score)
                    _add_values(group_values, steps, leaves, block_rows, block_scores, score_count)
        first_row += count


def _compile_function(function: Any, *tables: Any) -> Any:
    """Return an LLVM module that defines a kernel as a C function.

    Raises:
        RuntimeError: The code would need numba's runtime library.
    """
    signature = void(CPointer(float64), CPointer(float64), int64, *map(CPointer, tables))
    compiled = cfunc(signature, error_model="numpy", forceinline=True)(function)
    module = llvm.parse_assembly(compiled.inspect_llvm())
    module.get_function(compiled.native_name).name = function.__name__
    external = [each.name for each in module.functions if each.is_declaration and not each.name.startswith("llvm.")]
    if external:
        raise RuntimeError(f"the kernel calls {', '.join(external)}")
    return module


def compile_kernels(feature_sets: list[str]) -> dict[str, str]:
    """Return an object file with both kernels, in hexadecimal, for each set of CPU features such as `+avx2,+bmi2`."""
    module = _compile_function(add_leaves, int64, int64, float64, uint32, int64, uint32, float64, *[uint32] * 3)
    simd_tables = (int64, int64, float64, uint32, int64, uint32, float64)
    module.link_in(_compile_function(add_leaves_simd, *simd_tables, float64, int64, uint32, uint8, uint8))
    objects = {}
    for features in feature_sets:
        machine = llvm.Target.from_default_triple().create_target_machine(features=features, opt=3, jit=True)
        objects[features] = machine.emit_object(module.clone()).hex()  # emitting changes the module
    return objects


if __name__ == "__main__":
    json.dump(compile_kernels(sys.argv[1:]), sys.stdout)
