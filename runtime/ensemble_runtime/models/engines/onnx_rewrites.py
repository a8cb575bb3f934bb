"""Engines that rewrite an ONNX graph with ONNX Runtime's tools: fused attention, and FP16 on a GPU."""

from __future__ import annotations

import logging
from abc import abstractmethod
from typing import Any

from ensemble_runtime.config import DeviceKind, Precision
from ensemble_runtime.data.storage.external_data import has_bytes
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.engines.base import SMALL_MODEL_BYTES, Engine, ModelTarget

_MAX_GRAPH_BYTES = 2**31 - 2**24
"""A serialized graph is limited to 2 GiB."""
_DYNAMO_MARKER = b"pkg.torch.onnx"


class _RewriteEngine(Engine[ModelTarget, Model]):
    """Runs a rewritten graph in a second session."""

    def applies(self, target: ModelTarget) -> bool:
        is_plain = isinstance(target.model, OnnxModel) and target.model.runs_file and not target.member.dropout
        return is_plain and target.file_bytes <= _MAX_GRAPH_BYTES

    def build(self, target: ModelTarget) -> Model | None:
        assert isinstance(target.model, OnnxModel)
        if (cached := target.artifacts.read(self.name)) is not None:
            import onnx

            graph = onnx.load_from_string(bytes(cached))
        elif (graph := self._rewrite(target)) is None:
            return None
        else:
            target.scratch[self.name] = graph
        return target.model.with_graph(graph, is_converted=_needs_fp16(target))

    def store(self, target: ModelTarget, result: Model) -> None:
        if self.name in target.scratch:
            target.artifacts.write(self.name, target.scratch[self.name].SerializeToString())

    @abstractmethod
    def _rewrite(self, target: ModelTarget) -> Any:
        """Return the new graph, or None if there is nothing to rewrite."""


class Float16Engine(_RewriteEngine):
    """Converts the weights and operators of an FP32 graph to FP16. Its inputs and outputs keep their types."""

    priority = 10
    max_time_ratio = 1.05  # a tie means that launching kernels dominates, which a CUDA graph removes

    def applies(self, target: ModelTarget) -> bool:
        return super().applies(target) and _needs_fp16(target)

    def _rewrite(self, target: ModelTarget) -> Any:
        from onnxruntime.transformers.float16 import convert_float_to_float16

        return convert_float_to_float16(_read_graph(target), keep_io_types=True)


class FusedAttentionEngine(_RewriteEngine):
    """Replaces the attention blocks and residual layer norms of a BERT-like transformer with single operators."""

    priority = 20

    def applies(self, target: ModelTarget) -> bool:
        is_pinned = target.member.is_engine_pinned(self.name)
        if target.device.kind is not DeviceKind.GPU:  # it saves a few percent there, and adds seconds to the start
            return is_pinned and target.member.precision.full and super().applies(target)
        has_mask = any("mask" in spec.name for spec in target.inputs)
        return super().applies(target) and (is_pinned or (has_mask and target.file_bytes >= SMALL_MODEL_BYTES))

    def _rewrite(self, target: ModelTarget) -> Any:
        if not has_bytes(target.path, b"Softmax"):
            return None
        from onnxruntime.transformers.onnx_model import OnnxModel as GraphEditor

        fuse = _fuse_dynamo_export if has_bytes(target.path, _DYNAMO_MARKER) else _fuse_traced_export
        logging.disable(logging.WARNING)  # the optimizers warn about every pattern that they do not match
        try:
            editor = GraphEditor(fuse(target))
            if not any(node.op_type.endswith("Attention") for node in editor.model.graph.node):
                return None
            if _needs_fp16(target):
                editor.convert_float_to_float16(keep_io_types=True)  # infers the types of the fused operators, too
        finally:
            logging.disable(logging.NOTSET)
        return editor.model


def _fuse_traced_export(target: ModelTarget) -> Any:
    from onnxruntime.transformers.fusion_options import FusionOptions
    from onnxruntime.transformers.optimizer import optimize_by_fusion

    options = FusionOptions("bert")
    options.use_raw_attention_mask()  # by default the mask becomes a length, which is wrong for padding on the left
    options.enable_embed_layer_norm = False  # on a GPU, that operator does not check its indices
    return optimize_by_fusion(_read_graph(target), "bert", optimization_options=options).model


def _fuse_dynamo_export(target: ModelTarget) -> Any:
    """Fuse with onnxscript, because ONNX Runtime's optimizer does not know the patterns of torch's newer exporter."""
    from onnxscript import ir
    from onnxscript.rewriter.ort_fusions import optimize_for_ort

    return ir.serde.serialize_model(optimize_for_ort(ir.serde.deserialize_model(_read_graph(target)))[0])


def _needs_fp16(target: ModelTarget) -> bool:
    """Return whether the member asks for FP16 and has an FP32 graph."""
    return target.member.precision is Precision.FP16 and read_attributes(target.model).ignores_precision


def _read_graph(target: ModelTarget) -> Any:
    assert isinstance(target.model, OnnxModel)
    target.require_memory(3)
    return target.model.read_graph()
