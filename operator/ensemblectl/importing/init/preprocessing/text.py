"""Infers the signature for `init --text`, where each member has its own tokenizer. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import SampleOutput, TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.evidence import NO_HINTS, Hints, InspectedModel
from ensemblectl.importing.init.signature import EnsembleSignature, infer_precision, infer_signature

_TEXT_COMMENTS: dict[tuple[int, ...], str] = {
    (1,): "truncated to maxLength tokens; shape [2] takes pairs of texts",
    (2,): "a pair of texts, truncated to maxLength tokens in total",
}


def infer_text_signature(
    models: Sequence[InspectedModel], shapes: Mapping[str, Sequence[int]], hints: Hints = NO_HINTS
) -> EnsembleSignature:
    """Infer the signature of a text ensemble with server-side tokenization.

    Args:
        shapes: Shapes given by the user; the shape of `text` selects single texts or pairs.
        hints: The options that override the evidence.

    Raises:
        ManifestError: The shape of `text` is neither [1] nor [2].
        ModelInvalidError: A model has no token inputs or no tokenizer, or the models are incompatible.
    """
    shape = tuple(shapes.get("text", (2 if any(model.pairs for model in models) else 1,)))
    if shape not in _TEXT_COMMENTS:
        got = ",".join(map(str, shape))
        raise ManifestError(f"--shape: got text={got}, expected text=1, or text=2 for pairs of texts")
    text_input = TensorSignature(name="text", datatype=Datatype.BYTES, shape=(-1, *shape))
    inferred = infer_signature([_with_text_input(model, text_input) for model in models], hints)
    text = replace(inferred.inputs[0], shape=shape, comment=_TEXT_COMMENTS[shape])
    overrides = tuple(replace(o, precision=infer_precision(m)) for o, m in zip(inferred.overrides, models, strict=True))
    return replace(inferred, inputs=(text,), overrides=overrides)


def _with_text_input(model: InspectedModel, text_input: TensorSignature) -> InspectedModel:
    """Return the model with text as its input.

    Raises:
        ModelInvalidError: The model has no token inputs, no tokenizer, or only per-token outputs.
    """
    if any(x.datatype not in (Datatype.INT32, Datatype.INT64) or (x.shape or ())[1:] != (-1,) for x in model.inputs):
        raise ModelInvalidError(
            f"{model.file}: --text requires a model whose inputs are token ids of shape [-1]; this one takes "
            f"{model.format_inputs()}"
        )
    if model.tokenizer is None:
        raise ModelInvalidError(
            f"{model.file}: no tokenizer.json beside it; `AutoTokenizer.from_pretrained(...).save_pretrained(FOLDER)` "
            "writes it"
        )
    outputs = tuple(map(_mask_per_token_output, model.sample.outputs))
    if not any(output.datatype for output in outputs):
        raise ModelInvalidError(
            f"{model.file}: returns one output per token, which requires client-side tokenization; omit --text, or "
            "export the model with one output per text"
        )
    return model.with_input(text_input).with_sample(outputs=outputs)


def _mask_per_token_output(output: SampleOutput) -> SampleOutput:
    """Mark a per-token output as unusable; return other outputs unchanged."""
    if output.shape is None or -1 not in output.shape[1:]:
        return output
    return output.model_copy(update={"datatype": None, "shape": None, "kind": "one value per token"})
