"""The torch members of a fold as one module: it hands each of them the same tensors, or computes all at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch

from ensemble_runtime.backends.base import Model
from ensemble_runtime.backends.torch.graph import (
    freeze_module,
    optimize_for_cpu,
    retarget_trace,
    suppress_warnings,
    with_tf32,
)
from ensemble_runtime.backends.torch.model import TorchModel, load_as_script
from ensemble_runtime.config import Member, Precision
from ensemble_runtime.engines.channels_last import optimize_convolutions
from ensemble_runtime.engines.fusion.group import FusionGroup
from ensemble_runtime.engines.fusion.torch_stacking import StackedModule
from ensemble_runtime.members.fusion import MAX_SMALL_GROUP_BYTES, OpenWay

_CPU = torch.device("cpu")


def in_one_module(fold: FusionGroup) -> Model | None:
    """A module of all models; None comes back where one is more than a module, or takes its inputs otherwise.

    Raises:
        Exception: whatever torch raises.
    """
    modules = [model for model in fold.models if isinstance(model, TorchModel)]
    if len(modules) < len(fold.models) or len({model.way_in for model in modules}) > 1:
        return None
    first, scripts = modules[0], _load_scripts(fold, modules[0].device)
    if len(set(fold.paths)) < len(fold.paths):
        _perturb_weights(scripts)
    if all(map(_returns_tensor, scripts)):
        traced = _trace_merged(scripts, first)
        return first.beside(_optimize(traced, first, fold.members[0]), _positional_member(fold), fold.outputs_of_all)
    return first.beside(_call_sequentially(modules), _positional_member(fold), fold.outputs_of_all)


def with_common_operators(fold: FusionGroup) -> Model | None:
    """A module in which each operator computes for all members; see `in_one_module`."""
    first = fold.models[0]
    if not isinstance(first, TorchModel) or not all(spec.fixed for spec in (*fold.inputs, *fold.outputs)):
        return None  # a graph that was traced may know the lengths that it saw alone
    if first.device.type == "cpu" and fold.file_bytes > MAX_SMALL_GROUP_BYTES:
        return None  # it would wait for its weights, and not for its operators
    together = StackedModule(_load_scripts(fold), first.places, first.device)
    with suppress_warnings(), torch.inference_mode():
        traced = torch.jit.trace(together.eval(), first.example(), check_trace=False)
    return first.beside(_optimize(traced, first, fold.members[0]), _positional_member(fold), fold.outputs_of_all)


def in_onnx_runtime(fold: FusionGroup) -> list[OpenWay]:
    """What opens sessions of ONNX Runtime that compute them all on cores."""
    first = fold.models[0]
    if not isinstance(first, TorchModel) or first.device.type != "cpu" or first.precision is not torch.float32:
        return []
    if fold.file_bytes > MAX_SMALL_GROUP_BYTES:
        return []
    from ensemble_runtime.backends.onnx.graph import constants_to_initializers
    from ensemble_runtime.engines.fusion.onnx_engines import merge_graphs  # here: members on a GPU do without
    from ensemble_runtime.engines.fusion.onnx_stacking import stack_graphs
    from ensemble_runtime.engines.torch_onnx import ExportedGraph, OnnxSession, export_to_onnx

    @cache
    def graphs() -> list[ExportedGraph | None]:
        return [export_to_onnx(script, first.example(), first.variable_axes()) for script in _load_scripts(fold)]

    def session(join: Callable[[list[Any], ExportedGraph, list[str]], Any]) -> Model | None:
        found = [each for each in graphs() if each is not None]
        if len(found) < len(fold.members):
            return None
        wanted = [found[0].outputs[place] for place in first.places]
        whole = join([constants_to_initializers(each.model) for each in found], found[0], wanted)
        answers = [f"{i}/{name}" for i in range(len(found)) for name in wanted]
        graph = ExportedGraph(whole.SerializeToString(), [f"0/{name}" for name in found[0].inputs], answers)
        return first.beside(OnnxSession(graph, fold.device), _positional_member(fold), fold.outputs_of_all)

    rows = [fold.inputs[place].shape for place in first.way_in[0]]
    return [
        partial(session, lambda all_, one, _: merge_graphs(all_, [one.inputs] * len(all_))),
        partial(
            session, lambda all_, one, wanted: stack_graphs(all_, dict(zip(one.inputs, rows, strict=True)), wanted)
        ),
    ]


def _load_scripts(fold: FusionGroup, device: torch.device = _CPU) -> list[torch.jit.ScriptModule]:
    files = zip(fold.members, fold.paths, strict=True)
    return [load_as_script(member, path, fold.inputs, device) for member, path in files]


def _positional_member(fold: FusionGroup) -> Member:
    """The first member: what one model of all answers is told by its place."""
    return fold.members[0].model_copy(update={"outputs": {}})


def _perturb_weights(copies: Sequence[torch.jit.ScriptModule]) -> None:
    """Change the weights of copies in their last digits.

    torch computes but once what is the same, and what copies of a member cost is to hold for others.
    """
    with torch.no_grad():
        for i, script in enumerate(copies):
            for weight in filter(torch.is_floating_point, (*script.parameters(), *script.buffers())):
                weight.mul_(1 + 2 * i * torch.finfo(weight.dtype).eps)


def _call_sequentially(modules: Sequence[TorchModel]) -> Callable[..., Any]:
    def compute(*inputs: torch.Tensor) -> Any:
        return tuple(tensor for model in modules for tensor in model.tensors(*inputs))

    return compute


def _optimize(traced: torch.jit.ScriptModule, first: TorchModel, member: Member) -> Callable[..., Any]:
    """For the device of the members."""
    traced = retarget_trace(traced, first.device, first.precision)
    if first.device.type == "cpu":
        compute: Callable[..., Any] = optimize_for_cpu(traced, first.precision)
        return compute
    tf32 = member.precision is not Precision.FP32_STRICT
    half = first.precision is not torch.float32
    return with_tf32(optimize_convolutions(traced, channels_last=half or tf32) or freeze_module(traced), tf32=tf32)


def _trace_merged(scripts: Sequence[torch.jit.ScriptModule], first: TorchModel) -> torch.jit.ScriptModule:
    """One module of all; a part that is TorchScript is taken over as it is, with all that depends on its input."""
    with suppress_warnings():
        return torch.jit.trace(_MergedModule(scripts).eval(), first.example(), check_trace=False)


class _MergedModule(torch.nn.Module):  # type: ignore[misc]  # torch has no types here
    """Modules that take the same inputs."""

    def __init__(self, parts: Sequence[torch.jit.ScriptModule]) -> None:
        super().__init__()
        self.parts = torch.nn.ModuleList(parts)

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(part(*inputs) for part in self.parts)


def _returns_tensor(script: torch.jit.ScriptModule) -> bool:
    return [str(found.type) for found in script.forward.schema.returns] == ["Tensor"]
