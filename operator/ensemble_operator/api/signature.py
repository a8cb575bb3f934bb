"""Finds the changes to an ensemble's request signature that would break its clients.

The API server checks this only for ensembles without transforms, because CEL cannot derive what a transform presents.
"""

from __future__ import annotations

from collections.abc import Iterator

from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec


def list_breaking_changes(served: ItemSignature, desired: ItemSignature) -> Iterator[str]:
    """Describe each change that rejects or misreads a request that is valid today, or alters its response's form."""
    old_inputs = {spec.name: spec for spec in served.inputs}
    new_inputs = {spec.name: spec for spec in desired.inputs}
    if old_inputs.keys() != new_inputs.keys():
        yield f"the inputs would change from {', '.join(old_inputs)} to {', '.join(new_inputs)}"
        return
    for name, old in old_inputs.items():
        new = new_inputs[name]
        if not _is_subset(old, new):
            yield f"input '{name}' would change from {_describe(old)} to {_describe(new)}"
        for old_column, new_column in zip(old.columns or (), new.columns or (), strict=False):
            if old_column != new_column:
                yield f"input '{name}' would have the column '{new_column}' in place of '{old_column}'"

    new_outputs = {spec.name: spec for spec in desired.outputs}
    for old in served.outputs:
        if old.name not in new_outputs:
            yield f"output '{old.name}' would be removed"
        elif _describe(old) != _describe(new_outputs[old.name]):
            yield f"output '{old.name}' would change from {_describe(old)} to {_describe(new_outputs[old.name])}"


def _is_subset(old: ItemSpec, new: ItemSpec) -> bool:
    """Return whether the new input accepts every datatype, shape and file type that the old one does."""
    if old.datatype is not new.datatype or old.encoding != new.encoding or len(old.shape) != len(new.shape):
        return False
    keeps_sizes = all(new_size in (old_size, -1) for old_size, new_size in zip(old.shape, new.shape, strict=True))
    return keeps_sizes and set(old.media_types or ()) <= set(new.media_types or ())


def _describe(spec: ItemSpec) -> str:
    files = f" ({', '.join(sorted(spec.media_types))})" if spec.media_types else ""
    return f"{spec.encoding or spec.datatype} {list(spec.shape)}{files}"
