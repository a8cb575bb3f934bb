"""The engine for the steps of a scikit-learn estimator. It builds on the engine that runs the estimator's trees."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.checks.outputs import are_outputs_close, measure_tree_scale
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.frame_columns import flatten_inputs
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.trees.model import TabularModel, identity, stack_predictions
from ensemble_runtime.models.engines.autotune import Benchmark, autotune, make_varied_batch
from ensemble_runtime.models.engines.base import Candidate, Engine, ModelTarget
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel, unwrap_engine
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache

if TYPE_CHECKING:
    from ensemble_runtime.models.engines.pipelines.step import Step

_TOLERANCE = tolerances.TABULAR.relative
_VERIFIED_ROWS = 16
_MISSING_RATE = 0.2


@dataclass(frozen=True)
class CompiledPipeline:
    """An estimator's method, split before the final estimator."""

    transformers: Sequence[Any]
    """The fitted steps that `transform` stands for."""
    transform: Step
    predict: Step

    def __call__(self, features: Any) -> Any:
        return self.predict(self.transform(features))


def find_compiled_pipeline(model: Model) -> CompiledPipeline | None:
    """Return the pipeline of a model that this engine has built."""
    predictor = model.frame_predictor if isinstance(model, TabularModel) else None
    return predictor if isinstance(predictor, CompiledPipeline) else None


class PipelineEngine(Engine[ModelTarget, Model]):
    """Replaces the DataFrame, the preprocessing steps and the library's validation. Trees keep their own engine."""

    max_time_ratio = None  # it only omits work

    def applies(self, target: ModelTarget) -> bool:
        model = unwrap_engine(target.model)
        return isinstance(model, TabularModel) and model.call is not None

    def bind(self, target: ModelTarget) -> Candidate[Model]:
        return replace(super().bind(target), tuner=_select_engine)

    def build(self, target: ModelTarget) -> Model | None:
        # These import scikit-learn, which the boosters of this framework do not need.
        from ensemble_runtime.models.engines.pipelines.compiler import Compiler, run_steps, split_pipeline
        from ensemble_runtime.models.engines.pipelines.reader import TableReader
        from ensemble_runtime.models.engines.pipelines.table import to_library

        model = _get_tabular_model(target)
        call = model.call
        assert call is not None
        compiler = Compiler()
        transformers, last = split_pipeline(call.model)
        head: list[Step] = [] if call.convert is identity else [to_library, call.convert]
        head += map(compiler.compile, transformers)
        tail: list[Step]
        bind_last_step = model.estimator.bind_last_step
        if not model.has_engine or bind_last_step is None:
            tail = [compiler.compile(last, call.method), to_library, stack_predictions]
        elif (with_encoder := compiler.replace_children(last)) is not None:  # histogram boosting with categories
            tail = [bind_last_step(with_encoder), model.predictor]
        else:
            tail = [to_library, bind_last_step(last), model.predictor]
        if not compiler.has_kernels:
            return None
        pipeline = CompiledPipeline(transformers, partial(run_steps, head), partial(run_steps, tail))
        return model.with_frame_predictor(pipeline, TableReader(model.table).map_tables)


def _get_tabular_model(target: ModelTarget) -> TabularModel:
    model = unwrap_engine(target.model)
    assert isinstance(model, TabularModel)
    return model


def _select_engine(target: ModelTarget, candidates: Sequence[Candidate[Model]], cache: TuningCache) -> Model:
    """Return the verified engine under a guard. That takes a few calls of the library, so it is never postponed."""
    subject = f"member '{target.member.name}'"
    benchmark = _PipelineBenchmark(_get_tabular_model(target), target.inputs)
    (choice,) = autotune(
        subject, target.model, candidates, benchmark, cache=cache, key="pipeline", reuse=False
    ).values()
    if choice.engine == REFERENCE:
        return target.model
    if isinstance(target.model, GuardedModel):
        return target.model.add_engine(choice.engine, choice.result)
    guard = EngineGuard(subject, [choice.engine], _TOLERANCE, cache, benchmark.scales)
    return GuardedModel(choice.result, target.model, guard)


class _PipelineBenchmark(Benchmark[Model]):
    """Compares the predictions. Meanwhile, each `CheckedStep` compares its own matrices with the library's."""

    sizes = (1,)

    def __init__(self, reference: TabularModel, inputs: Sequence[TensorSpec]) -> None:
        self._reference = reference
        self._inputs = inputs
        self.scales: list[Scale] = []

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        for description, batch in self._draw_batches():
            try:
                expected = self._reference.predict(batch)
            except Exception:  # a pipeline need not accept nulls or unknown categories, but must accept the examples
                if not self.scales:
                    raise
                continue
            scales = [measure_tree_scale(expected[0], is_classifier=self._reference.is_classifier)]
            self.scales = self.scales or scales
            if not are_outputs_close(expected, result.predict(batch), _TOLERANCE, scales):
                return f"outputs differ from the library's by more than {_TOLERANCE:g} for {description}"
        return None

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        raise NotImplementedError("an engine of this kind is selected without timing")

    def _draw_batches(self) -> Iterator[tuple[str, list[Array]]]:
        random = np.random.default_rng(0)
        readers = self._reference.table.readers
        examples = make_varied_batch(self._inputs, _VERIFIED_ROWS, 1, random)
        yield "ordinary rows", examples

        batch = [values.copy() for values in examples]
        for reader in readers:
            elements = reader.column.select(flatten_inputs(batch))
            if reader.is_plain_number and elements.dtype.kind == "f":
                elements[random.random(len(elements)) < _MISSING_RATE] = np.nan
        yield "missing numbers", batch

        batch = [values.copy() for values in examples]
        for reader in readers:
            if reader.categories:
                elements = reader.column.select(flatten_inputs(batch))
                elements[:] = np.resize(reader.list_elements()[-len(elements) :], len(elements))
        yield "missing and unknown categories", batch
