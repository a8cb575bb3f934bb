"""The torch.export and TorchScript backends. Importing this module does not import torch."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.config import Datatype, Device, Member, TensorSpec
from ensemble_runtime.config.model_description import ModelEvidence, Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model, ModelBackend, UncheckedModel
from ensemble_runtime.models.backends.evidence import read_export_evidence, read_script_evidence
from ensemble_runtime.models.backends.torch.archive import (
    export_parts,
    list_archive,
    read_script_config,
    retry_with_torchvision,
    script_parts,
)

MAX_GRAPH_BYTES = 2**30
"""Size limit of the JSON graph in a torch.export archive, excluding weights."""

_TORCH_DATATYPES = {  # keyed by torch._export.serde.schema.ScalarType, which is part of the format
    1: Datatype.UINT8,
    2: Datatype.INT8,
    3: Datatype.INT16,
    4: Datatype.INT32,
    5: Datatype.INT64,
    6: Datatype.FP16,
    7: Datatype.FP32,
    8: Datatype.FP64,
    12: Datatype.BOOL,
    13: Datatype.BF16,
    28: Datatype.UINT16,
    34: Datatype.UINT32,
    35: Datatype.UINT64,
}


class _TorchBackend(ModelBackend):
    """The common part of the two torch archive formats."""

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        from ensemble_runtime.models.backends.torch.model import load_torch

        return load_torch(member, path, inputs, outputs, device)


class TorchExportBackend(_TorchBackend):
    """Archives of ``torch.export.save``. The graph is JSON, so reading a signature does not import torch."""

    def detect(self, path: Path) -> bool:
        names = _archive_entries(path)
        is_export = "archive_format" in names or "serialized_exported_program.json" in names
        return is_export and "constants.pkl" not in names

    def reject_pickle(self, path: Path) -> None:
        """Leave it to `load_export`. Every archive holds pickles, and it accepts those that hold only tensors."""

    def read_signature(self, path: Path) -> Signature:
        program = _read_program(path)
        values, specs = program["graph"]["tensor_values"], program["signature"]
        inputs = [_tensor_name(spec["user_input"]["arg"]) for spec in specs["input_specs"] if "user_input" in spec]
        outputs = [_tensor_name(spec["user_output"]["arg"]) for spec in specs["output_specs"] if "user_output" in spec]
        labels = _output_names(program, len(outputs))
        return Signature(
            format=self.name,
            inputs=tuple(_export_tensor(name, name, values) for name in inputs if name is not None),
            outputs=tuple(_export_tensor(label, name, values) for label, name in zip(labels, outputs, strict=True)),
        )

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        import torch

        from ensemble_runtime.models.backends.torch.export import load_export

        cpu = torch.device("cpu")
        program = retry_with_torchvision(path, lambda: load_export(path, cpu, torch.float32, allow_pickle=False))
        return partial(_run_module, program.module, [output.name for output in signature.outputs or ()])

    def read_evidence(self, path: Path) -> ModelEvidence:
        return read_export_evidence(_read_program(path))

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        return export_parts(path)


class TorchScriptBackend(_TorchBackend):
    """Archives of ``torch.jit.save``. A traced model has input shapes; a scripted one has only input names."""

    def detect(self, path: Path) -> bool:
        return "constants.pkl" in _archive_entries(path)

    def read_signature(self, path: Path) -> Signature:
        import torch

        from ensemble_runtime.models.backends.torch.graph import input_dtype, load_script
        from ensemble_runtime.models.backends.torch.model import takes_image_list

        is_traced = any(name.endswith("/traced_inputs.pkl") for name in list_archive(path))
        module = retry_with_torchvision(path, lambda: load_script(path, "cpu", _restore_shapes=is_traced))
        arguments = [argument for argument in module.forward.schema.arguments[1:] if not argument.has_default_value()]
        traced = dict(_traced_inputs(module))
        datatype = Datatype.FP64 if input_dtype(module) is torch.float64 else None
        tensor_types = ("Tensor", "List[Tensor]") if takes_image_list(module) else ("Tensor",)
        inputs = (
            traced.get(x.name)
            or TensorSignature(
                name=x.name, datatype=datatype, kind=None if str(x.type) in tensor_types else str(x.type)
            )
            for x in arguments
        )
        return Signature(format=self.name, inputs=tuple(inputs))

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        import torch

        from ensemble_runtime.models.backends.torch.graph import cast_weights, load_script

        module = cast_weights(load_script(path, "cpu").eval(), torch.float32)  # as it is served
        return partial(_run_module, module, ())

    def read_evidence(self, path: Path) -> ModelEvidence:
        from ensemble_runtime.models.backends.torch.graph import load_script

        evidence = read_script_evidence(load_script(path, "cpu"))
        config = read_script_config(path)
        metadata = {key: value if isinstance(value, str) else json.dumps(value) for key, value in config.items()}
        return evidence.model_copy(update={"metadata": metadata})

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        return script_parts(path)


def _archive_entries(path: Path) -> set[str]:
    """Return an archive's entry names without their top-level folder; empty if the file is not a zip archive."""
    return {name.split("/", 1)[-1] for name in list_archive(path)} if zipfile.is_zipfile(path) else set()


def _run_module(module: Any, labels: Sequence[str | None], batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
    """Run a module as it is served, and return its named outputs, with tensors converted to numpy."""
    import torch

    from ensemble_runtime.models.backends.torch.graph import input_dtype, uses_autograd, with_autograd
    from ensemble_runtime.models.backends.torch.model import detect_in_image, takes_image_list

    def to_numpy(value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return value
        return (value.float() if value.dtype is torch.bfloat16 else value).detach().cpu().numpy()

    dtype = input_dtype(module) or (torch.float64 if any(x.dtype.name == "float64" for x in batch) else torch.float32)
    inputs = [x.to(dtype) if x.is_floating_point() else x for x in map(torch.from_numpy, batch)]
    with torch.inference_mode():
        if takes_image_list(module):  # the number of boxes differs between images, so the first stands for all
            found = detect_in_image(module, inputs[0][:1])
            return [(name, to_numpy(value)[None].repeat(len(inputs[0]), axis=0)) for name, value in found.items()]
        output = (with_autograd(module) if uses_autograd(module) else module)(*inputs)
    if isinstance(output, Mapping):
        return [(str(name), to_numpy(value)) for name, value in output.items()]
    values = output if isinstance(output, tuple | list) else [output]
    return list(zip(labels or [None] * len(values), map(to_numpy, values), strict=True))


def _read_program(path: Path) -> Any:
    """Return the JSON graph module of a torch.export archive."""
    names = list_archive(path)
    if "serialized_exported_program.json" in names:
        raise ModelInvalidError("saved by torch 2.7 or older; export it again with the torch that serves it")
    models = [name for name in names if name.partition("/")[2].startswith("models/") and name.endswith(".json")]
    if len(models) != 1:
        raise ModelInvalidError(f"holds {len(models)} exported programs, expected one")
    with zipfile.ZipFile(path) as archive:
        if archive.getinfo(models[0]).file_size > MAX_GRAPH_BYTES:
            raise ModelInvalidError(f"its graph is larger than {MAX_GRAPH_BYTES >> 20} MiB")
        return json.loads(archive.read(models[0]))["graph_module"]


def _tensor_name(argument: Mapping[str, Any]) -> str | None:
    """Return an argument's tensor name, or None for a constant."""
    name = argument.get("as_tensor", {}).get("name")
    return None if name is None else str(name)


def _export_tensor(label: str | None, name: str | None, values: Mapping[str, Any]) -> TensorSignature:
    if name is None:
        return TensorSignature(name=label, kind="a constant")
    value = values[name]
    datatype = _TORCH_DATATYPES.get(value["dtype"])
    shape = tuple(size["as_int"] if size.get("as_int", 0) > 0 else -1 for size in value["sizes"])
    kind = None if datatype else "a tensor of an unsupported datatype"
    return TensorSignature(name=label, datatype=datatype, shape=shape, kind=kind)


def _output_names(program: Mapping[str, Any], count: int) -> Sequence[str | None]:
    """Return the output names if the model returns a dictionary or a dataclass, as Hugging Face models do."""
    unnamed: Sequence[str | None] = [None] * count
    signature = program["module_call_graph"][0]["signature"]
    if not signature:
        return unnamed
    tree = json.loads(signature["out_spec"])[1]
    if tree["context"] is None or any(child["children_spec"] for child in tree["children_spec"]):
        return unnamed
    context = json.loads(tree["context"])
    # a dataclass: set fields, then unset fields
    if context and isinstance(context, list) and isinstance(context[0], list):
        context = context[0]
    named = isinstance(context, list) and len(context) == count and all(isinstance(name, str) for name in context)
    return context if named else unnamed


def _traced_inputs(module: Any) -> Iterator[tuple[str, TensorSignature]]:
    """Yield the inputs with the shapes of the tracing example; any of the sizes may actually be variable."""
    import torch

    datatypes = {
        getattr(torch, name): datatype
        for datatype in Datatype
        if hasattr(torch, name := datatype.name.lower().replace("fp", "float"))
    }
    for value in list(module.graph.inputs())[1:]:
        if value.isCompleteTensor():
            name = value.debugName().rpartition(".")[0] or value.debugName()
            shape = (-1, *value.type().sizes()[1:])
            yield name, TensorSignature(name=name, datatype=datatypes.get(value.type().dtype()), shape=shape)
