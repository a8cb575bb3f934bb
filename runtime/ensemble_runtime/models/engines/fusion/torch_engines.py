"""Fusion engines for torch members, which compute a whole group as one torch module or one ONNX Runtime session."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ensemble_runtime.config import Precision
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.torch.graph import (
    freeze_module,
    has_torchscript,
    optimize_for_cpu,
    retarget_trace,
    suppress_warnings,
    with_tf32,
)
from ensemble_runtime.models.backends.torch.model import TorchModel, load_as_script
from ensemble_runtime.models.engines.base import Engine, ModelTarget
from ensemble_runtime.models.engines.channels_last import optimize_convolutions
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.registry import open_artifacts
from ensemble_runtime.models.engines.torch_stacking import StackedModule

_CPU = torch.device("cpu")


class MergedTorchEngine(Engine[FusionGroup, Model]):
    """Puts the members into one module, which passes the same inputs to each."""

    priority = 20
    propagates_out_of_memory = True

    def applies(self, target: FusionGroup) -> bool:
        models = [model for model in target.models if isinstance(model, TorchModel)]
        has_same_inputs = len(models) == len(target.models) and len({model.input_layout for model in models}) == 1
        return has_same_inputs and has_torchscript()

    def build(self, target: FusionGroup) -> Model:
        first = _first_model(target)
        scripts = _load_scripts(target, first.device)
        if len(set(target.paths)) < len(target.paths):
            _perturb_weights(scripts)
        if not all(map(_returns_tensor, scripts)):
            models = [model for model in target.models if isinstance(model, TorchModel)]
            return _fused_model(target, lambda *inputs: tuple(y for m in models for y in m.forward_native(*inputs)))
        with suppress_warnings():  # tracing inlines the scripts unchanged, including their control flow
            traced = torch.jit.trace(_MergedModule(scripts).eval(), first.example_inputs(), check_trace=False)
        return _fused_model(target, _optimize(traced, target))


class StackedTorchEngine(Engine[FusionGroup, Model]):
    """Stacks the members' weights, so that each torch operator computes for all of them."""

    priority = 10
    propagates_out_of_memory = True

    def applies(self, target: FusionGroup) -> bool:
        """Require fixed shapes, because a trace may be valid only for the lengths that it was traced with."""
        is_fixed = all(spec.fixed for spec in (*target.inputs, *target.outputs))
        return (
            isinstance(target.models[0], TorchModel)
            and is_fixed
            and target.can_gain_from_stacking
            and has_torchscript()
        )

    def build(self, target: FusionGroup) -> Model:
        first = _first_model(target)
        stacked = StackedModule(_load_scripts(target), first.output_indices, first.device)
        with suppress_warnings(), torch.inference_mode():
            traced = torch.jit.trace(stacked.eval(), first.example_inputs(), check_trace=False)
        return _fused_model(target, _optimize(traced, target))


class _ExportFusionEngine(Engine[FusionGroup, Model]):
    """Exports the members to ONNX and fuses their graphs. ONNX is imported lazily, since GPU groups do not need it."""

    propagates_out_of_memory = True

    def applies(self, target: FusionGroup) -> bool:
        first = target.models[0]
        is_cpu_fp32 = isinstance(first, TorchModel) and first.device.type == "cpu" and first.precision is torch.float32
        return is_cpu_fp32 and target.is_small

    def build(self, target: FusionGroup) -> Model | None:
        from ensemble_runtime.models.backends.onnx.graph import constants_to_initializers
        from ensemble_runtime.models.engines.torch_onnx import ExportedGraph, OnnxSession, export_member, store_export

        first = _first_model(target)
        if "exports" not in target.scratch:
            target.scratch["exports"] = []
            for member, path in zip(target.members, target.paths, strict=True):
                artifacts = open_artifacts(member, path, (*target.inputs, *target.outputs), target.device)
                each = ModelTarget(member, first, path, target.inputs, target.outputs, target.device, {}, artifacts)
                target.scratch["exports"].append(export_member(each, reload=True))
                store_export(each)
        exports = target.scratch["exports"]
        if None in exports:
            return None
        inputs, outputs = exports[0].inputs, [exports[0].outputs[index] for index in first.output_indices]
        graph = self._join(target, [constants_to_initializers(export.model) for export in exports], inputs, outputs)
        fused_outputs = [f"{i}/{name}" for i in range(len(exports)) for name in outputs]
        fused = ExportedGraph(graph.SerializeToString(), [f"0/{name}" for name in inputs], fused_outputs)
        return _fused_model(target, OnnxSession(fused, target.device))

    @abstractmethod
    def _join(self, group: FusionGroup, graphs: list[Any], inputs: Sequence[str], outputs: Sequence[str]) -> Any:
        """Return one graph for all members, given the input and output names that they have in common."""


class MergedExportEngine(_ExportFusionEngine):
    """Runs the exported members as one merged graph in ONNX Runtime."""

    priority = 30

    def _join(self, group: FusionGroup, graphs: list[Any], inputs: Sequence[str], outputs: Sequence[str]) -> Any:
        from ensemble_runtime.models.engines.fusion.onnx_engines import merge_graphs

        return merge_graphs(graphs, [inputs] * len(graphs))


class StackedExportEngine(_ExportFusionEngine):
    """Runs the exported members as one stacked graph in ONNX Runtime."""

    priority = 40

    def _join(self, group: FusionGroup, graphs: list[Any], inputs: Sequence[str], outputs: Sequence[str]) -> Any:
        from ensemble_runtime.models.engines.fusion.onnx_engines import stack_graphs

        shapes = [group.inputs[index].shape for index in _first_model(group).input_layout[0]]
        return stack_graphs(graphs, dict(zip(inputs, shapes, strict=True)), outputs)


class _MergedModule(torch.nn.Module):  # type: ignore[misc]  # torch is untyped here
    """Calls several modules with the same inputs."""

    def __init__(self, parts: Sequence[torch.jit.ScriptModule]) -> None:
        super().__init__()
        self.parts = torch.nn.ModuleList(parts)

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(part(*inputs) for part in self.parts)


def _first_model(group: FusionGroup) -> TorchModel:
    assert isinstance(group.models[0], TorchModel), "checked by `applies`"
    return group.models[0]


def _fused_model(group: FusionGroup, forward: Callable[..., Any]) -> TorchModel:
    """Wrap a callable that returns the outputs of all members. They are matched by position."""
    member = group.members[0].model_copy(update={"outputs": {}})
    return _first_model(group).with_outputs(forward, member, group.fused_outputs)


def _load_scripts(group: FusionGroup, device: torch.device = _CPU) -> list[torch.jit.ScriptModule]:
    files = zip(group.members, group.paths, strict=True)
    return [load_as_script(member, path, group.inputs, device) for member, path in files]


def _perturb_weights(copies: Sequence[torch.jit.ScriptModule]) -> None:
    """Change the last bits of the weights of copies of one member.

    Profiling uses copies to predict the cost of real groups, and torch would compute identical subgraphs only once.
    """
    with torch.no_grad():
        for i, script in enumerate(copies):
            for weight in filter(torch.is_floating_point, (*script.parameters(), *script.buffers())):
                weight.mul_(1 + 2 * i * torch.finfo(weight.dtype).eps)


def _optimize(traced: torch.jit.ScriptModule, group: FusionGroup) -> Callable[..., Any]:
    """Optimize a fused module for the group's device."""
    first = _first_model(group)
    traced = retarget_trace(traced, first.device, first.precision)
    if first.device.type == "cpu":
        forward: Callable[..., Any] = optimize_for_cpu(traced, first.precision)
        return forward
    tf32 = group.members[0].precision is not Precision.FP32_STRICT
    return with_tf32(optimize_convolutions(traced, channels_last=tf32) or freeze_module(traced), tf32=tf32)


def _returns_tensor(script: torch.jit.ScriptModule) -> bool:
    return [str(result.type) for result in script.forward.schema.returns] == ["Tensor"]
