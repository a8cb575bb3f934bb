"""Plug-in engines with faults, for servers in subprocesses. The file that `FAULT_FILE` names selects the fault."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from ensemble_runtime.models.engines.base import Engine


def install(folder: Path, name: str, engine: str) -> dict[str, str]:
    """Register one engine of this module under a name, and return the environment that makes it visible."""
    metadata = folder / "faulty-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: faulty\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[ensembles.engines]\n{name} = {__name__}:{engine}\n")
    path = filter(None, (os.environ.get("PYTHONPATH"), str(folder), str(Path(__file__).parents[1])))
    return {"PYTHONPATH": os.pathsep.join(path), "FAULT_FILE": str(folder / "fault")}


def _read_fault() -> str:
    file = Path(os.environ["FAULT_FILE"])
    return file.read_text() if file.exists() else ""


class CpuEngine(Engine):
    """Calls the reference model, and then raises or changes its outputs."""

    priority, max_time_ratio = 0, None

    def applies(self, target):
        return True

    def build(self, target):
        if _read_fault() == "crash":
            os.kill(os.getpid(), signal.SIGSEGV)
        self._model = target.model
        return self

    def predict(self, inputs):
        if (fault := _read_fault()) == "raise":
            raise RuntimeError("the engine is broken")
        return [output + (fault == "wrong") for output in self._model.predict(inputs)]


class GatedEngine(CpuEngine):
    """Does not finish its build while the fault is "wait"."""

    def build(self, target):
        while _read_fault() == "wait":
            time.sleep(0.01)
        return super().build(target)


class LargeValuesEngine(CpuEngine):
    """Clips its inputs, which changes none of the synthetic rows with which engines are verified."""

    def predict(self, inputs):
        return self._model.predict([values.clip(-50, 50) for values in inputs])


class LargeValuesFusionEngine(LargeValuesEngine):
    """The same for a fused group."""

    def build(self, target):
        from ensemble_runtime.models.members.fusion import SequentialModel

        self._model = SequentialModel(target.models)
        return self


class LargeValuesStreamEngine(CpuEngine):
    """Captures CUDA graphs of a model that clips its inputs."""

    def build(self, target):
        import onnx

        from ensemble_runtime.models.engines.cuda.onnx_graphs import OnnxCompiler

        model = target.read_graph()
        (name,) = target.input_names
        for node in model.graph.node:
            node.input[:] = ["clipped" if each == name else each for each in node.input]
        model.graph.initializer.append(onnx.helper.make_tensor("largest", onnx.TensorProto.FLOAT, [], [50]))
        model.graph.node.insert(0, onnx.helper.make_node("Min", [name, "largest"], ["clipped"]))
        clipping = target.with_graph(model)
        return lambda stream, terms=(): OnnxCompiler(clipping, stream, graphs=True, terms=terms)


class StreamEngine(CpuEngine):
    """Captures CUDA graphs, whose replay then raises or does nothing."""

    def build(self, target):
        from ensemble_runtime.models.devices.cuda import CudaContext
        from ensemble_runtime.models.engines.cuda.onnx_graphs import OnnxCompiler

        if _read_fault() == "crash":  # an illegal memory access during the capture ends the context
            cuda = CudaContext()
            cuda._library.stub_break()
            cuda.calls["cuStreamSynchronize"](None)

        class Compiler(OnnxCompiler):
            def _bind(self, *arguments):
                replay = super()._bind(*arguments)

                def run():
                    if (fault := _read_fault()) == "raise":
                        raise RuntimeError("the engine is broken")
                    if fault != "wrong":
                        replay()

                return run

        return lambda stream, terms=(): Compiler(target, stream, graphs=True, terms=terms)
