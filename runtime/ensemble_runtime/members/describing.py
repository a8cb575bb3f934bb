"""Describes model files, for `ensemblectl init`: digest, signature, and what sample rows show."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from ensemble_runtime.config import ModelSource
from ensemble_runtime.config.base import Datatype, ModelFormat
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.members.fold.architecture import architecture_hash
from ensemble_runtime.members.published import read_hub_metadata, with_audio_length, with_classes
from ensemble_runtime.members.repository import find_tokenizer, has_sibling_files
from ensemble_runtime.members.sample import sample_model
from ensemble_runtime.members.signature import detect_format, read_signature
from ensemble_runtime.model_description import DescribedModel, DescriptionRequest, Signature, TensorSignature
from ensemble_runtime.storage.cache import fetch


def describe(request: DescriptionRequest, cache: Path) -> Iterator[DescribedModel]:
    """Describe files, in their order; what is wrong with one is told in its place.

    What a file does not tell of its inputs (a scripted torch model knows their names alone) is taken from the request,
    or else from the other files.
    """
    paths = [_local_path(file, request, cache) for file in request.files]
    found = [_try_read_signature(path) for path in paths]
    known = [signature for signature in found if isinstance(signature, Signature)]
    for file, path, signature in zip(request.files, paths, found, strict=True):
        if not isinstance(signature, Signature):
            yield DescribedModel(file=file, refused=signature)
            continue
        try:
            digest = request.digests.get(file)
            if digest is None:
                digest = fetch(ModelSource(uri=path.as_uri(), format=signature.format), cache).sha256
            whole = _complete_signature(signature, known, request)
            address = file if file in request.digests else path.as_uri()
            beside = read_hub_metadata(address, cache)
            seen = with_audio_length(sample_model(path, whole), whole, beside.sampling_rate)
            wanted = request.tokenizers or (
                has_sibling_files(address) and any(x.name == "input_ids" for x in whole.inputs)
            )
            yield DescribedModel(
                file=file,
                sha256=digest,
                architecture=architecture_hash(path, signature.format),
                signature=whole,
                sample=with_classes(seen, beside.classes),
                images=beside.images,
                tokenizer=find_tokenizer(address, cache) if wanted else None,
                pairs=beside.pairs,
            )
        except EnsembleError as error:
            yield DescribedModel(file=file, refused=str(error))


def _local_path(file: str, request: DescriptionRequest, cache: Path) -> Path:
    """Where a file is on this machine."""
    if file not in request.digests:
        return Path(file).absolute()
    return fetch(ModelSource(uri=file, format=ModelFormat.ONNX, sha256=request.digests[file]), cache).path


def _try_read_signature(path: Path) -> Signature | str:
    """The description of a file, or why it is no model."""
    try:
        return read_signature(path, detect_format(path))
    except ModelInvalidError as error:
        return str(error)


def _complete_signature(signature: Signature, others: Sequence[Signature], request: DescriptionRequest) -> Signature:
    """A signature whose inputs all have a shape and a datatype.

    Raises:
        ModelInvalidError: They are not given, or a manifest cannot name an input.
    """
    inputs = []
    for place, tensor in enumerate(signature.inputs):
        if tensor.kind is not None:
            raise ModelInvalidError(f"input '{tensor.name}' is {tensor.kind}; expected numbers")
        stated = request.shapes.get(tensor.name or "")
        if stated is not None:
            datatype = tensor.datatype or Datatype.FP32
            inputs.append(tensor.model_copy(update={"shape": (-1, *stated), "datatype": datatype}))
        elif tensor.shape is None or tensor.datatype is None:
            inputs.append(_infer_from_others(tensor, place, len(signature.inputs), others))
        else:
            inputs.append(tensor)
    return signature.model_copy(update={"inputs": tuple(inputs)})


def _infer_from_others(tensor: TensorSignature, place: int, count: int, others: Sequence[Signature]) -> TensorSignature:
    """The input of another file that has the same name, or else the same place."""
    whole = [other.inputs for other in others if all(x.shape is not None and x.datatype for x in other.inputs)]
    alike = [x for inputs in whole for x in inputs if x.name == tensor.name]
    alike += [inputs[place] for inputs in whole if len(inputs) == count]
    if not alike:
        raise ModelInvalidError(
            f"does not tell the shape of input '{tensor.name}'; give it without the batch axis, "
            f"e.g. --shape {tensor.name}=3,224,224"
        )
    like = alike[0]
    return tensor.model_copy(update={"shape": (-1, *(like.shape or ())[1:]), "datatype": like.datatype})
