"""A program calls its folds in turn, and the first call starts all of them."""

import sys

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.programs.calls.module_calls import ModuleCalls
from ensemble_runtime.programs.functions.layout import ExampleCall, ModuleLayout
from ensemble_runtime.programs.functions.predict.modules import ProgramModules
from ensemble_runtime.programs.functions.predict.state import ModelState
from support.modules import Bench


def make_folds():
    torch.manual_seed(0)
    return {name: nn.Linear(3, 2).eval() for name in "ab"}


class Backend:
    """Runs copies of the folds in an executor, as the process of a GPU does."""

    device = "cpu"
    outcome = CallOutcome.CELL

    def __init__(self):
        self.bench = Bench(**make_folds())
        self.sent = []

    def can_compute(self, loaded):
        return loaded.state.is_unchanged()

    def compute(self, members, arguments, call_own_method):
        self.sent.append("".join(members))
        call = Call(tuple(members), arguments)
        self.bench.executor.run(call)
        return call.results


@pytest.fixture
def backend():
    return Backend()


@pytest.fixture
def folds(backend):
    folds = make_folds()
    shared = {"method": "__call__", "group": 0, "convention": Convention()}
    example = ExampleCall(skeleton=b"", shapes=(), channels_last=())
    modules = ProgramModules({name: ModuleLayout(member=name, example=example, **shared) for name in folds})
    modules.handler = ModuleCalls(modules, backend).call_module
    for name, fold in folds.items():
        modules.attach(name, fold, ModelState(fold, patches_torch=False))
    return folds


def run_both(program, folds):
    assert_close(program(folds.values()), program(make_folds().values()))


@torch.no_grad()
def test_loop_over_folds_and_flips_sends_each_view_once(folds, backend):
    rows = torch.randn(1, 3)
    run_both(lambda folds: [fold(view) for fold in folds for view in (rows, rows.flip(1))], folds)
    assert backend.sent == ["ab", "ab"]


def find_layer(frame):
    package, layer, *_ = *frame.f_globals["__name__"].split("."), None
    return layer if package == "ensemble_runtime" else None


@torch.no_grad()
def test_traced_call_goes_down_through_the_layers_and_back_once(folds, backend):
    """For all folds together: no lower layer calls a higher one, and the executor is entered once."""
    paths = set()

    def trace(frame, event, _):
        if frame.f_code.co_name == "__get__":  # every instance of a routed class passes its descriptor
            return
        layers = []
        while event == "call" and frame is not None:
            if find_layer(frame) not in (None, *layers[-1:]):
                layers.append(find_layer(frame))
            frame = frame.f_back
        paths.add(tuple(reversed(layers)))

    rows = torch.randn(1, 3)
    sys.setprofile(trace)
    try:
        [fold(rows) for fold in folds.values()]
    finally:
        sys.setprofile(None)

    assert paths == {(), ("programs",), ("programs", "models")}
    assert backend.sent == ["ab"]


@torch.no_grad()
def test_fold_does_not_get_the_result_for_arguments_that_have_changed_since(folds, backend):
    def program(folds):
        rows = torch.zeros(1, 3)
        return [fold(rows.add_(1)) for fold in folds]

    run_both(program, folds)
    assert backend.sent == ["ab", "ba"]


def test_gradients_and_changed_weights_use_the_own_method(folds, backend):
    def program(folds):
        first, second = folds
        rows = torch.ones(1, 3, requires_grad=True)
        (gradient,) = torch.autograd.grad(first(rows).sum(), rows)
        with torch.no_grad():
            second.bias.add_(1)
            return gradient, second(rows)

    run_both(program, folds)
    assert backend.sent == []
