"""The ensemble that language models are whose own tokenizers read the text in the server. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_operator.cli.agreement import EnsembleSignature, InspectedModel
from ensemble_operator.cli.common_signature import infer_precision, infer_signature
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import SampleOutput, TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError

_TEXT_INPUT = TensorSignature(name="text", datatype=Datatype.BYTES, shape=(-1, 1))
_TEXT_COMMENTS: dict[tuple[int, ...], str] = {
    (1,): "at most maxLength tokens of it count; with shape [2] pairs of texts",
    (2,): "a pair of texts, of which at most maxLength tokens count together",
}


def infer_text_signature(models: Sequence[InspectedModel], shapes: Mapping[str, Sequence[int]]) -> EnsembleSignature:
    """What models have in common that all take text, each behind its tokenizer.

    Args:
        models: The members.
        shapes: As their user states them; that of `text` says whether a row is one text or two.

    Raises:
        ManifestError: It says neither.
        ModelInvalidError: One takes no tokens, has no tokenizer beside it, or they cannot be one ensemble.
    """
    agreement = infer_signature([_with_text_input(model) for model in models])
    longest = min((model.sample.max_length for model in models if model.sample.max_length), default=None)
    shape = tuple(shapes.get("text", (2 if any(model.pairs for model in models) else 1,)))
    if shape not in _TEXT_COMMENTS:
        got = ",".join(map(str, shape))
        raise ManifestError(f"--shape: got text={got}, expected text=1, or text=2 for pairs of texts")
    text = replace(agreement.inputs[0], shape=shape, max_length=longest, remark=_TEXT_COMMENTS[shape])
    overrides = tuple(
        replace(o, precision=infer_precision(m)) for o, m in zip(agreement.overrides, models, strict=True)
    )
    return replace(agreement, inputs=(text,), overrides=overrides)


def _with_text_input(model: InspectedModel) -> InspectedModel:
    """A model as one that takes a text.

    Raises:
        ModelInvalidError: It takes no tokens, has no tokenizer, or answers tokens and not texts.
    """
    if any(not _is_token_input(tensor) for tensor in model.inputs):
        found = ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in model.inputs)
        raise ModelInvalidError(
            f"{model.file}: --text is for models of tokens, which take whole numbers of shape [-1]; "
            f"this one takes {found}"
        )
    if model.tokenizer is None:
        raise ModelInvalidError(
            f"{model.file}: no tokenizer.json beside it; `AutoTokenizer.from_pretrained(...).save_pretrained(FOLDER)` "
            "writes it"
        )
    outputs = tuple(map(_mask_per_token_output, model.sample.outputs))
    if not any(output.datatype for output in outputs):
        raise ModelInvalidError(
            f"{model.file}: answers each token, and who sends text does not know these; leave out --text, or export "
            "the model with an output a text"
        )
    signature = model.signature.model_copy(update={"inputs": (_TEXT_INPUT,)})
    sample = model.sample.model_copy(update={"inputs": (_TEXT_INPUT.shape,), "outputs": outputs, "max_length": None})
    return replace(model, signature=signature, sample=sample)


def _is_token_input(tensor: TensorSignature) -> bool:
    whole = tensor.datatype in (Datatype.INT32, Datatype.INT64)
    return whole and (tensor.shape or ())[1:] == (-1,)


def _mask_per_token_output(output: SampleOutput) -> SampleOutput:
    """An output, or what it is where it has an answer a token."""
    if output.shape is None or -1 not in output.shape[1:]:
        return output
    return output.model_copy(update={"datatype": None, "shape": None, "kind": "an answer a token"})
