"""Infers the signature for `init --text`, where each member has its own tokenizer. Pure.

The members share only the raw text, and may accept different numbers of tokens. So the input limits the size of the
text, and each member has its own truncation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ensemble_runtime.config import Datatype, TensorSpec, Truncation
from ensemble_runtime.config.model_description import SampleOutput, TensorSignature
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import NO_HINTS, Hints, InspectedModel
from ensemblectl.importing.init.signature import EnsembleSignature, infer_precision, infer_signature
from ensemblectl.importing.init.tensors import with_fields

_TEXT_COMMENTS: dict[tuple[int, ...], str] = {
    (1,): "truncated to maxLength tokens; shape [2] takes pairs of texts",
    (2,): "a pair of texts, truncated to maxLength tokens in total",
}
_PROBED_TOKENS = TensorSpec.model_fields["max_length"].default
"""The longest row that the sample run tries. A model that accepts it may accept more."""
_MAX_TOKENS = 8192
"""A member runs its longest row when it loads, and the memory of attention grows with the square of the length."""
_MIN_TEXT_BYTES = 2**16
"""About 10,000 words: clients send whole documents, although a model reads only a part."""
_BYTES_PER_TOKEN = 16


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


def limit_texts(
    signature: EnsembleSignature, models: Sequence[InspectedModel]
) -> tuple[EnsembleSignature, list[Truncation]]:
    """Return the signature with the limits of its text input, and each model's truncation."""
    truncations = [_choose_truncation(model, signature.decisions) for model in models]
    max_length = max(truncation.max_length or _PROBED_TOKENS for truncation in truncations)
    max_bytes = max(_MIN_TEXT_BYTES, _BYTES_PER_TOKEN * max_length)
    text = with_fields(replace(signature.inputs[0], max_length=max_length), maxBytes=max_bytes)
    signature.decisions.add_detail(f"a text of more than {max_bytes} bytes is rejected; to accept it, raise `maxBytes`")
    return replace(signature, inputs=(text,)), truncations


def _choose_truncation(model: InspectedModel, decisions: Decisions) -> Truncation:
    """Truncate as the model's tokenizer does, unless the model cannot run so many tokens."""
    tokenizer = model.tokenizer
    assert tokenizer is not None
    accepted = model.sample.max_length or _PROBED_TOKENS
    has_model_limit = accepted < _PROBED_TOKENS
    remedy = "to change that, set `maxLength` in the input and in the member's `prepare.truncation`"

    if has_model_limit and (tokenizer.max_length is None or tokenizer.max_length > accepted):
        max_length = accepted
        reason = "the most that the model accepts"
    elif tokenizer.max_length is None:
        max_length = _PROBED_TOKENS
        reason = f"although its tokenizer sets no limit; {remedy}"
    elif tokenizer.max_length > _MAX_TOKENS:
        max_length = _MAX_TOKENS
        reason = f"although its tokenizer allows {tokenizer.max_length}; {remedy}"
    else:
        max_length = tokenizer.max_length
        reason = "as by its tokenizer"

    side = tokenizer.side.value.lower()
    report = decisions.add_detail if max_length == tokenizer.max_length else decisions.add
    report(f"{model.name}: texts are truncated on the {side} to {max_length} tokens, {reason}")
    if tokenizer.saved_length is not None and tokenizer.saved_length < max_length:
        decisions.add(
            f"{model.name}: tokenizer.json was saved with a length of {tokenizer.saved_length}, which transformers "
            "ignores; if you predict with that length, set it as `maxLength` in the member's `prepare.truncation`"
        )
    return Truncation(max_length=max_length, side=tokenizer.side)
