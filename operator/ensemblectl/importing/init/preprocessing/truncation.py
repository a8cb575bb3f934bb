"""The limits of a text input: where each member truncates its tokens, and the size of the raw text. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ensemble_runtime.config import TensorSpec, Truncation
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import InspectedModel
from ensemblectl.importing.init.signature import EnsembleSignature
from ensemblectl.importing.init.tensors import with_fields

_PROBED_TOKENS = TensorSpec.model_fields["max_length"].default
"""The longest row that the sample run tries. A model that accepts it may accept more."""
_MAX_TOKENS = 8192
"""A member runs its longest row when it loads, and the memory of attention grows with the square of the length."""
_MIN_TEXT_BYTES = 2**16
"""About 10,000 words: clients send whole documents, although a model reads only a part."""
_BYTES_PER_TOKEN = 16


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
