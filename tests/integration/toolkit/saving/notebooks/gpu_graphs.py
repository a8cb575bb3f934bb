"""Runs modules in an executor on the stub GPU. Each function asserts one property of the captures."""

import torch
from torch import nn
from torch.testing import assert_close

from ensemble_runtime.config import Precision
from ensemble_runtime.models.modules import graphs
from ensemble_runtime.models.modules.conventions import Convention
from support.modules import Bench


class Function(nn.Linear):
    def __init__(self, function):
        super().__init__(3, 2, device="cuda")
        self.function = function

    def forward(self, rows):
        return self.function(super().forward(rows))


def replays(bench, module, *shapes):
    """Return whether a batch has replayed a graph, once its results have been compared."""
    rows = [torch.randn(shape) for shape in shapes]
    with torch.no_grad():
        assert_close(bench.send(*zip(rows)), [module(row.cuda()).cpu() for row in rows])
    return bool(bench.batches[-1].replayed)


def warm_up(function):
    module = Function(function)
    bench = Bench(device="cuda", max_rows=4, module=module)
    bench.warm_up(torch.randn(1, 3))
    return bench, module


def check_each_batch_size_has_a_graph():
    bench, module = warm_up(torch.relu)
    assert all(replays(bench, module, *[(1, 3)] * count) for count in (1, 2, 3, 4))


def check_only_a_common_shape_gets_a_graph():
    bench, module = warm_up(torch.relu)
    assert [replays(bench, module, (1, 5, 3)) for _ in range(4)] == [False, False, False, True]


def check_constants_from_the_cpu_are_captured():
    bench, module = warm_up(lambda rows: rows * torch.tensor([2.0, 3.0], device=rows.device) + torch.ones(2).cuda())
    assert replays(bench, module, (1, 3), (1, 3))


def check_module_that_synchronizes_runs_eagerly_on_the_gpu():
    devices = set()

    def branch(rows):
        devices.add(rows.device.type)
        return rows if rows[0, 0].item() > 0 else -rows

    bench, module = warm_up(branch)
    assert not any(replays(bench, module, (1, 3)) for _ in range(8))
    assert devices == {"cuda"}


def check_graph_that_differs_is_never_replayed():
    is_capturing = torch.cuda.is_current_stream_capturing
    bench, module = warm_up(lambda rows: rows + float(is_capturing()))
    assert not replays(bench, module, (1, 3))


def check_full_cache_admits_no_shape():
    graphs._SPARE_BYTES = graphs._SPARE_GRAPHS = 0
    bench, module = warm_up(torch.relu)
    cache = bench.executor.runners["module"].graphs
    assert not any(replays(bench, module, (1, 2**17, 3)) for _ in range(5))
    assert 0 < cache.used_bytes <= cache.limit_bytes
    assert replays(bench, module, (1, 3))


def check_autocast_of_the_program_is_kept():
    module = nn.Linear(3, 2).cuda()
    bench = Bench(device="cuda", max_rows=1, convention=Convention(autocast="bfloat16"), module=module)
    rows = torch.randn(1, 3)
    bench.warm_up(rows)
    with torch.no_grad(), torch.autocast("cuda", torch.bfloat16):
        assert_close(bench.send((rows,)), [module(rows.cuda()).cpu()], atol=0, rtol=0)
    assert bench.batches[-1].replayed


def check_precision_rounds_and_keeps_the_dtype_of_the_output():
    module = nn.Linear(64, 8).cuda()
    rows = torch.randn(1, 64)
    errors = {}
    for precision in (Precision.FP32, Precision.TF32, Precision.FP16, Precision.BF16):
        bench = Bench(
            device="cuda", max_rows=1, convention=Convention().with_precision(precision, module), module=module
        )
        bench.warm_up(rows)
        (output,) = bench.send((rows,))
        assert output.dtype is torch.float32 and bench.batches[-1].replayed
        errors[precision] = float((output - module(rows.cuda()).detach().cpu()).abs().max())
    assert errors[Precision.FP32] == 0 < errors[Precision.TF32] < 1e-2
    assert 0 < errors[Precision.FP16] < errors[Precision.BF16] < 5e-2


torch.manual_seed(0)
for name, check in list(globals().items()):
    if name.startswith("check_"):
        check()
