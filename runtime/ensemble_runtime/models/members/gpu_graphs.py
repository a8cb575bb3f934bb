"""Gives CUDA graphs to the GPU members whose rows cannot be uploaded from the arena's tables.

If a model's shapes are known, its stream engine compiles them now (`BlockingStreamModel`). Otherwise it captures its
common shapes while it serves (`GraphCachingModel`). `select_stream_engine` verifies and times either.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Protocol

import numpy as np

from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.models.backends.base import Array, Model, ModuleWrapping
from ensemble_runtime.models.backends.checks import find_working_length, make_batch, summarize_error
from ensemble_runtime.models.backends.tokenizer import GPU_BUCKETS
from ensemble_runtime.models.backends.wrappers import PostprocessedModel
from ensemble_runtime.models.engines.autotune import MakeRows, ModelBenchmark, sole_result
from ensemble_runtime.models.engines.base import Candidate
from ensemble_runtime.models.engines.cuda.executor import ThreadBoundModel, create_compute_thread, release_device_memory
from ensemble_runtime.models.engines.cuda.selection import (
    TOLERANCE,
    reopen_model,
    select_stream_engine,
    stream_candidates,
)
from ensemble_runtime.models.engines.cuda.streams import (
    BlockingStreamModel,
    CompilerFactory,
    DevicePreprocessedModel,
    padded_sizes,
)
from ensemble_runtime.models.engines.guard import GuardedModel, PaddedModel, unwrap_engine
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache
from ensemble_runtime.models.members.preprocess import ColumnsModel, PreprocessedModel, TextModel
from ensemble_runtime.models.members.validation import LengthLimitedModel, limit_specs

logger = logging.getLogger(__name__)

_LENGTHS = (16, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 2048)
"""Texts are padded to these token counts, or to the model's maximum."""
_PROBE_LENGTH = 32
_BUDGET_LENGTH = 256
"""A full batch of this length sets the budget of a graph cache. Much larger ones gain little from a graph."""
_TORCH_GRAPHS = "torch.stream.cuda-graph"
_ONNX_GRAPHS = "onnx.stream.cuda-graph"

SPARE_BYTES_KEY = "spare graph bytes"
"""Tuning cache key of the GPU memory that a cell may still take for graphs while it serves."""


class GraphCachingModel(Model, Protocol):
    """A model that captures its common shapes, within a budget of memory."""

    @property
    def spare_bytes(self) -> int:
        """The GPU memory that the graphs of further shapes may take."""

    def warm_up(self, batches: Sequence[Sequence[Array]], *, captures_on_demand: bool) -> bool:
        """Capture some batches, and return whether the model allows that. The first one sets the budget."""


def compile_blocking(
    member: Member, model: Model, inputs: Sequence[TensorSpec], batch_size: int, cache: TuningCache, *, overlaps: bool
) -> Model:
    """Return a member's model on its fastest stream engine, or unchanged if `select_executor` will choose that.

    Args:
        model: The warmed-up model on a GPU.
        cache: Records the decision, and holds the demoted engines.
        overlaps: Whether all shapes are fixed, and the cell has several batches in flight.
    """
    if isinstance(model, LengthLimitedModel):  # a longer row would fail an assertion on the device
        inputs = limit_specs(inputs, model.longest)
    if isinstance(model, PostprocessedModel | LengthLimitedModel):
        wrapper = copy(model)
        wrapper.model = compile_blocking(member, model.model, inputs, batch_size, cache, overlaps=overlaps)
        return wrapper
    if isinstance(model, ColumnsModel) and model.whole_inputs is not None:
        compiled = compile_blocking(member, model.model, model.given, batch_size, cache, overlaps=overlaps)
        return replace(model, model=compiled)
    if isinstance(model, TextModel):
        return _compile_text_model(member, model, batch_size, cache)
    if isinstance(model, PreprocessedModel):
        return model if overlaps else _compile_chain(member, model, inputs, batch_size, cache)
    engines = stream_candidates(member, model)
    if not engines or not all(spec.fixed for spec in inputs):
        return _add_graph_cache(member, model, inputs, batch_size, cache)
    if overlaps:
        return model
    sizes = padded_sizes(batch_size)
    candidates = _chain_builds(engines, partial(BlockingStreamModel, model, inputs, {1: sizes}))
    return _select_engine(member, batch_size, cache, model, candidates, inputs, [(size, 1) for size in sizes])


def _compile_chain(
    member: Member, model: PreprocessedModel, inputs: Sequence[TensorSpec], batch_size: int, cache: TuningCache
) -> Model:
    """Compile the model behind a preprocessing graph, if that returns fixed shapes."""
    sizes = padded_sizes(batch_size)
    steps = stream_candidates(member.model_copy(update={"engines": None}), model.step)
    if not steps or not all(spec.fixed for spec in model.given):
        return model

    def build_chain(factory: CompilerFactory) -> Model:
        step_factory = steps[-1].build()  # without graphs, since the shapes vary
        assert step_factory is not None
        return DevicePreprocessedModel(
            model, BlockingStreamModel(model.model, model.given, {1: sizes}, factory), step_factory
        )

    length = find_working_length(model, inputs, _PROBE_LENGTH)
    engines = _chain_builds(stream_candidates(member, model.model), build_chain)
    return _select_engine(member, batch_size, cache, model, engines, inputs, [(size, length) for size in sizes])


def _add_graph_cache(
    member: Member, model: Model, inputs: Sequence[TensorSpec], batch_size: int, cache: TuningCache
) -> Model:
    """Return a model with a graph cache, or unchanged if its library has no graphs."""
    engine_name, create_cached_model = _find_graph_cache(member, model)
    if create_cached_model is None or not member.allows_engine(engine_name):
        return model
    is_fixed = all(spec.fixed for spec in inputs)
    sizes = padded_sizes(batch_size) if is_fixed else sorted({1, batch_size})

    def build() -> Model | None:
        random = np.random.default_rng(0)
        batches = [make_batch(inputs, size, length, random) for size in reversed(sizes)]
        model.predict(batches[-1])  # sets its TF32 flags
        cached = create_cached_model()
        # With fixed shapes, the other cells of the process take no `CAPTURE_LOCK`.
        if not cached.warm_up(batches, captures_on_demand=not is_fixed):
            return None
        cache[SPARE_BYTES_KEY] = cached.spare_bytes
        padded = PaddedModel(cached)
        padded.predict(batches[0])  # it pads no batch beyond the largest one so far
        return padded

    engine = Candidate(engine_name, build, None if member.is_engine_pinned(engine_name) else 1.0)
    try:
        length = find_working_length(model, inputs, _BUDGET_LENGTH)
        selected = _select_engine(member, batch_size, cache, model, [engine], inputs, [(x, length) for x in sizes])
    except Exception as error:  # the model may reject synthetic rows, or run out of memory on them
        logger.info("member '%s' runs without CUDA graphs: %s", member.name, summarize_error(error))
        cache["stream"] = REFERENCE
        selected = model
    if not isinstance(selected, GuardedModel):
        cache[SPARE_BYTES_KEY] = 0
    return selected


def _find_graph_cache(member: Member, model: Model) -> tuple[str, Callable[[], GraphCachingModel] | None]:
    """Return the name of the engine, and the constructor of its model. Each import here loads a library."""
    bare = unwrap_engine(model)
    if isinstance(bare, ModuleWrapping) and bare.can_wrap_module:
        from ensemble_runtime.models.engines.cuda.cached_graphs import CachedGraphModel

        return _TORCH_GRAPHS, partial(CachedGraphModel, member.name, bare)
    if any(engine.name == _ONNX_GRAPHS for engine in stream_candidates(member, model)):
        from ensemble_runtime.models.backends.onnx.model import OnnxModel
        from ensemble_runtime.models.engines.cuda.cached_onnx_graphs import MAX_MODEL_BYTES, CachedOnnxGraphModel

        if isinstance(bare, OnnxModel) and bare.file_bytes <= MAX_MODEL_BYTES:
            return _ONNX_GRAPHS, partial(CachedOnnxGraphModel, member.name, bare, TOLERANCE[member.precision])
    return REFERENCE, None


def _compile_text_model(member: Member, model: TextModel, batch_size: int, cache: TuningCache) -> Model:
    """Compile the model behind a tokenizer for a few padded lengths, and verify it with real texts."""
    lengths = _enable_length_buckets(member, model)
    if not lengths:
        return model
    by_length = {length: padded_sizes(max(1, min(batch_size, GPU_BUCKETS.tokens // length))) for length in lengths}
    shapes = [(size, length) for length, each in by_length.items() for size in each]
    inner = model.model
    build = partial(BlockingStreamModel, inner, model.given, by_length)
    engines = _chain_builds(stream_candidates(member, inner), build)
    selected = _select_engine(member, batch_size, cache, inner, engines, model.given, shapes, model.make_token_rows)
    has_engine = isinstance(selected, GuardedModel) and selected is not inner
    if not has_engine:  # padding would only cost time
        model.stop_padding()
    return model.before(selected)


def _enable_length_buckets(member: Member, model: TextModel) -> list[int]:
    """Pad texts to a few lengths and return those, unless padding changes the model's outputs."""
    longest = model.given[0].max_length
    lengths = [*(length for length in _LENGTHS if length < longest), longest]
    if model.pad_to_lengths(lengths, TOLERANCE[member.precision]):
        return lengths
    logger.warning("member '%s' runs without CUDA graphs, because padding a text changes its outputs", member.name)
    return []


def _chain_builds(
    engines: Sequence[Candidate[CompilerFactory]], build: Callable[[CompilerFactory], Model]
) -> list[Candidate[Model]]:
    """Return candidates that pass the result of each stream engine to `build`."""

    def build_model(engine: Candidate[CompilerFactory]) -> Model | None:
        factory = engine.build()
        return None if factory is None else build(factory)

    return [engine.with_build(partial(build_model, engine)) for engine in engines]


def _select_engine(
    member: Member,
    batch_size: int,
    cache: TuningCache,
    reference: Model,
    engines: Sequence[Candidate[Model]],
    inputs: Sequence[TensorSpec],
    shapes: Sequence[tuple[int, int]],
    make_rows: MakeRows | None = None,
) -> Model:
    """Autotune some stream engines on each of the shapes."""
    if not engines:
        return reference
    thread = create_compute_thread(member.name)  # a graph belongs to the thread that captured it

    def build_in_thread(engine: Candidate[Model]) -> Model | None:
        model = thread.submit(engine.build).result()
        return None if model is None else ThreadBoundModel(model, thread)

    candidates = [engine.with_build(partial(build_in_thread, engine)) for engine in engines]
    fallback: Model = ThreadBoundModel(reference, thread)
    timed = min(batch_size, GPU_BUCKETS.tokens // _PROBE_LENGTH)
    # Every shape runs twice, so that a graph that does nothing returns other rows than it should.
    twice = [shape for shape in reversed(shapes) for _ in range(2)]
    benchmark = ModelBenchmark(fallback, inputs, twice, (timed,), TOLERANCE[member.precision], make_rows=make_rows)
    release_device_memory()
    benchmark.record_cases()  # first, because building an engine may replace the reference's session
    choices = select_stream_engine(
        member, fallback, candidates, benchmark, cache, lambda: thread.submit(reopen_model, reference).result()
    )
    benchmark.run_reference()  # the fallback needs its memory beside the engine's
    return benchmark.guard(f"member '{member.name}'", choices.values(), sole_result(choices), fallback, cache)
