"""The entries of `spec.transforms`, their validation, and the request signature that follows from them."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Protocol

from pydantic import Field, StringConstraints, ValidationError, WithJsonSchema

from ensemble_runtime.config.base import Hosting, Name, ObjectName, Schema, Sha256, optional
from ensemble_runtime.config.combining.combination import Combination, FieldError
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.combining.stacking import is_stacked, request_inputs
from ensemble_runtime.config.formats import FILE_FORMAT
from ensemble_runtime.config.member import Member, ModelSource, Pin, TensorSpec
from ensemble_runtime.config.outputs import combined_spec
from ensemble_runtime.config.pins import MAX_PINS
from ensemble_runtime.config.serving import Serving
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.config.transforms.functions import AppOptions, FunctionsOptions
from ensemble_runtime.config.transforms.padding import check_padding
from ensemble_runtime.config.transforms.registry import load_options_class
from ensemble_runtime.util.registry import PluginError

MAX_TRANSFORMS = 8
MAX_FILES = 132
"""Those of one transform. A project has the most."""
_MAX_LISTED_ROLES = 6
BUDGET_BODIES = 4
"""A gateway's memory for the items of all requests, as a multiple of `serving.maxBodyMib`."""

_ANY_VALUE: dict[str, Any] = {"nullable": True, "x-kubernetes-preserve-unknown-fields": True}
_Options = Annotated[dict[str, Any], WithJsonSchema({"type": "object", "additionalProperties": _ANY_VALUE})]


class TransformFile(Schema):
    """The location and digest of a file that a transform reads."""

    uri: Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9+.-]*://.+", max_length=2048)] = Field(
        description="The file, with any scheme that `model.uri` accepts."
    )
    sha256: Sha256 | None = optional("SHA-256 digest of the file, verified before it is parsed.")
    secret_name: ObjectName | None = optional(
        "In a cluster, a Secret whose keys become environment variables for the download."
    )
    trained_with: tuple[Pin, ...] | None = optional(
        "For code, the version of Python and the packages that it needs, as in `model.trainedWith`.",
        min_length=1,
        max_length=MAX_PINS,
    )

    @property
    def source(self) -> ModelSource:
        """The file in the form in which models are fetched."""
        return ModelSource(
            uri=self.uri,
            format=FILE_FORMAT,
            sha256=self.sha256,
            secret_name=self.secret_name,
            trained_with=self.trained_with,
        )


class TransformSpec(Schema):
    """One step between the items of a request and the rows that the members see."""

    type: Annotated[str, StringConstraints(pattern=r"^[A-Za-z][A-Za-z0-9]*$", max_length=63)] = Field(
        description="A built-in transform, Python for a class of your own, or a plug-in."
    )
    options: _Options | None = optional(
        "The options of this type of transform. `kubectl explain` lists those of the built-in types."
    )
    files: dict[Name, TransformFile] | None = optional(
        "The files that this type of transform reads, by role.", min_length=1, max_length=MAX_FILES
    )
    allow_pickle: bool | None = optional("Permit files whose loading can run code from the file.")
    allow_code: bool | None = optional(
        "Permit the types Python and Functions, which run a file's code. A cluster also needs the Helm value "
        "`customCodeNamespaces` or `allowCustomCode`."
    )

    @property
    def sources(self) -> dict[str, ModelSource]:
        """The files by role, each with this transform's opt-in for code, which also covers their packages."""
        opt_in = {"allow_code": self.allow_code}
        return {role: file.source.model_copy(update=opt_in) for role, file in (self.files or {}).items()}

    def parse_options(self) -> TransformOptions:
        """Return the options as an instance of their type's class.

        Raises:
            PluginError: The type is not installed.
            ValidationError: The options are invalid.
        """
        options_class = load_options_class(self.type)
        return options_class.model_validate_json(json.dumps(self.options or {}), strict=True)


class Transformable(Protocol):
    """The fields of a manifest's spec, or of a `RuntimeConfig`, that determine the request signature."""

    @property
    def transforms(self) -> Sequence[TransformSpec] | None:
        """The transforms, from the request to the members."""

    @property
    def inputs(self) -> Sequence[TensorSpec]:
        """The inputs of a row."""

    @property
    def outputs(self) -> Sequence[TensorSpec]:
        """The members' outputs for a row."""

    @property
    def members(self) -> Sequence[Member]:
        """The members."""

    @property
    def combination(self) -> Combination:
        """The ensemble's rule."""

    @property
    def serving(self) -> Serving:
        """The serving settings."""


def derive_row_signature(ensemble: Transformable) -> ItemSignature:
    """Return the inputs and the combined outputs of a row, without the inputs that lower stack levels fill."""
    member_count = sum(not member.shadow for member in ensemble.members)
    outputs = [combined_spec(spec, ensemble.combination, member_count) for spec in ensemble.outputs]
    inputs = request_inputs(ensemble.inputs)
    return ItemSignature(tuple(map(ItemSpec.from_tensor, inputs)), tuple(map(ItemSpec.from_tensor, outputs)))


def derive_signatures(ensemble: Transformable) -> list[ItemSignature]:
    """Return the signature of each transform's items, followed by that of the rows."""
    signatures = [derive_row_signature(ensemble)]
    for transform in reversed(ensemble.transforms or ()):
        signatures.insert(0, transform.parse_options().derive_signature(signatures[0]))
    return signatures


def derive_request_signature(ensemble: Transformable) -> ItemSignature:
    """Return what clients send and receive for one item. Without transforms, an item is a row."""
    return derive_signatures(ensemble)[0]


def is_batched(transforms: Sequence[TransformSpec]) -> bool:
    """Return whether all transforms run once per batch of items, and not once per item."""
    return all(transform.parse_options().is_batched for transform in transforms)


def collects_requests(transforms: Sequence[TransformSpec]) -> bool:
    """Return whether small requests wait briefly for each other, so that they share a call of the transforms."""
    return is_batched(transforms) and any(transform.parse_options().has_expensive_calls for transform in transforms)


def get_memory_budget(transforms: Sequence[TransformSpec]) -> int | None:
    """Return the bytes that the items of one gateway share, or None if they are not admitted by their memory."""
    return transforms[0].parse_options().memory_budget_bytes if transforms else None


def keeps_outputs(ensemble: Transformable) -> bool:
    """Return whether each item is one row, whose combined outputs are its result."""
    steps = zip(ensemble.transforms or (), derive_signatures(ensemble)[1:], strict=True)
    return all(transform.parse_options().keeps_outputs(parts) for transform, parts in steps)


def find_functions_options(ensemble: Transformable) -> FunctionsOptions | None:
    """Return the options of the saved functions that receive the request's items, if there are any."""
    options = ensemble.transforms[0].parse_options() if ensemble.transforms else None
    return options if isinstance(options, FunctionsOptions) else None


def find_app_options(ensemble: Transformable) -> AppOptions | None:
    """Return how a record is posted to the saved project, if that is a web app."""
    options = find_functions_options(ensemble)
    return None if options is None else options.app


def has_side_effects(ensemble: Transformable) -> bool:
    """Return whether the saved functions have side effects, so that only a client's record may run them."""
    options = find_functions_options(ensemble)
    return options is not None and options.side_effects


def is_stateful(ensemble: Transformable) -> bool:
    """Return whether the saved functions keep state between records, which ends with their worker."""
    return _has_stateful_functions(ensemble.transforms or ())


def _has_stateful_functions(transforms: Sequence[TransformSpec]) -> bool:
    options = transforms[0].parse_options() if transforms else None
    return isinstance(options, FunctionsOptions) and options.stateful


def needs_one_worker(ensemble: Transformable) -> bool:
    """Return whether further workers would split the functions' state, and the user has not asked for them."""
    return is_stateful(ensemble) and count_transform_workers(ensemble.transforms, ensemble.serving) == 1


def list_varying_keys(ensemble: Transformable, output: str) -> list[tuple[str, ...]]:
    """Return the parts of an output that no check compares; see `FunctionsOptions.list_varying_keys`."""
    options = find_functions_options(ensemble)
    return [] if options is None else options.list_varying_keys(output)


def runs_records(ensemble: Transformable) -> bool:
    """Return whether the only transform is a `RecordTransform`: saved functions, which get records as sent."""
    return _is_saved_alone(ensemble.transforms or ())


def _is_saved_alone(transforms: Sequence[TransformSpec]) -> bool:
    return len(transforms) == 1 and transforms[0].type == FunctionsOptions.type_name


def name_record_results(ensemble: Transformable) -> str | None:
    """Return the source of the results if the ensemble `runs_records`: "function" for a last function, or "rule"."""
    options = find_functions_options(ensemble)
    if options is None or not runs_records(ensemble):
        return None
    return "rule" if options.outputs is None else "function"


def has_gpu_function(ensemble: Transformable) -> bool:
    """Return whether a saved `predict` has GPU code of its own. It parses nothing, for the scheduler's sake."""
    return _peek_option(ensemble, "gpu") is not None


def list_module_members(ensemble: Transformable) -> list[str]:
    """Return the members that a GPU runs as modules of the saved program. A partition needs the member's export."""
    names = _peek_option(ensemble, "modules")
    if not isinstance(names, list | tuple):
        return []
    whole = [member.name for member in ensemble.members if member.partition is None]
    return [name for name in whole if name in names]


def list_gpu_bound_members(ensemble: Transformable) -> list[str]:
    """Return the members that have run on a GPU during `save`, and have no engine for a CPU."""
    if has_gpu_function(ensemble):
        return [member.name for member in ensemble.members]
    return [] if _peek_option(ensemble, "gpuTolerance") is None else list_module_members(ensemble)


def _peek_option(ensemble: Transformable, name: str) -> Any:
    """Return an option of the saved functions as it is written, or None."""
    first = ensemble.transforms[0] if ensemble.transforms else None
    if first is None or first.type != FunctionsOptions.type_name:
        return None
    return (first.options or {}).get(name)


def can_run_in_process(ensemble: Transformable) -> bool:
    """Return whether the workers could compute the members themselves, because no setting needs the combiner."""
    options = find_functions_options(ensemble)
    if options is None or not runs_records(ensemble) or ensemble.serving.quorum is not None:
        return False
    has_rule = rule_traits(ensemble.combination.rule).combines
    if has_rule == options.reads_members or (has_rule and not _has_plain_rule(ensemble)):
        return False
    needs_processes = any(member.partition is not None for member in ensemble.members)
    return not needs_processes and ensemble.serving.hosting is Hosting.PER_CELL


def _has_plain_rule(ensemble: Transformable) -> bool:
    """Return whether all members compute each row at once, and the rule combines each output by itself."""
    combination = ensemble.combination
    if combination.cascade is not None or rule_traits(combination.rule).per_row or is_stacked(ensemble.inputs):
        return False
    return not any(member.shadow for member in ensemble.members)


def has_postprocess(ensemble: Transformable) -> bool:
    """Return whether the results are those of a saved function that follows the rule."""
    options = find_functions_options(ensemble)
    return options is not None and options.postprocess


def can_return_members(ensemble: Transformable) -> bool:
    """Return whether requests can ask for the members' own results and their disagreement."""
    steps = zip(ensemble.transforms or (), derive_signatures(ensemble)[1:], strict=True)
    return all(transform.parse_options().returns_members(parts) for transform, parts in steps)


def count_transform_workers(transforms: Sequence[TransformSpec] | None, serving: Serving) -> int:
    """Return the number of transform workers. Each serves one gateway."""
    if not transforms:
        return 0
    # With a second worker, small items need not share an interpreter with a large one.
    default = serving.gateway_count * (1 if is_batched(transforms) and not _is_saved_alone(transforms) else 2)
    if _has_stateful_functions(transforms):
        default = 1
    return max(serving.transform_workers or default, serving.gateway_count)


def format_file_key(index: int, role: str) -> str:
    """Return the field path of a transform's file. It is also its key among the members' fetched files."""
    return f"transforms[{index}].files.{role}"


def list_transform_files(transforms: Sequence[TransformSpec] | None) -> dict[str, ModelSource]:
    """Return the files of all transforms, by `format_file_key`."""
    sources = {}
    for index, transform in enumerate(transforms or ()):
        for role, file in (transform.files or {}).items():
            sources[format_file_key(index, role)] = file.source
    return sources


def check_transforms(ensemble: Transformable) -> Iterator[FieldError]:
    """Yield the path and message of each error in the transforms."""
    transforms = ensemble.transforms or ()
    errors: list[FieldError] = [
        (("transforms", index, *path), message)
        for index, transform in enumerate(transforms)
        for path, message in _check_transform(transform)
    ]
    errors += check_padding(ensemble.inputs, ensemble.outputs, ensemble.members)
    if errors or not transforms:
        yield from errors
        return
    signature = derive_row_signature(ensemble)
    for index, transform in reversed(list(enumerate(transforms))):
        try:
            signature = transform.parse_options().derive_signature(signature)
        except ValueError as error:
            yield ("transforms", index), f"{transform.type}: {error}"
            return
        if any(spec.padding_of for spec in signature.inputs):
            message = f"got {transform.type}, expected Letterbox last, which fills the inputs with `paddingOf`"
            yield ("transforms", index), message
            return
    yield from _check_member_readers(ensemble)
    if has_gpu_function(ensemble) and not (can_run_in_process(ensemble) and len(ensemble.members) == 1):
        message = "its workers replace all cells; remove further members, `hosting`, `quorum` and `partition`"
        yield ("transforms", 0, "options", "gpu"), message


def _check_member_readers(ensemble: Transformable) -> Iterator[FieldError]:
    """Yield an error if a transform needs the members' outputs, and a later one does not pass them on."""
    options = [transform.parse_options() for transform in ensemble.transforms or ()]
    has_reader = False
    for index, parts in enumerate(derive_signatures(ensemble)[1:]):
        if has_reader and not options[index].returns_members(parts):
            yield ("transforms", index), "it merges the outputs, but an earlier transform reads those of each member"
        calls_members = getattr(options[index], "predict", False) and isinstance(options[index], FunctionsOptions)
        if calls_members and len(options) > 1:
            yield ("transforms", index), "a saved `predict` must be the only transform; move the others into it"
        has_reader = has_reader or options[index].reads_members


def _check_transform(transform: TransformSpec) -> Iterator[FieldError]:
    try:
        options = transform.parse_options()
    except PluginError as error:
        yield ("type",), str(error)
        return
    except ValidationError as error:
        for detail in error.errors():
            yield ("options", *detail["loc"]), detail["msg"].removeprefix("Value error, ")
        return
    roles = set(transform.files or ())
    valid_roles = (*options.required_files, *options.optional_files)
    for role in sorted(set(options.required_files) - roles):
        yield ("files", role), f"missing; type {transform.type} needs this file"
    for role in sorted(roles - set(valid_roles)):
        expected = ", ".join(valid_roles[:_MAX_LISTED_ROLES]) + (", ..." if valid_roles[_MAX_LISTED_ROLES:] else "")
        yield ("files", role), f"type {transform.type} reads no such file; expected: {expected or 'none'}"
    if roles & set(options.pickled_files) and not transform.allow_pickle:
        yield ("allowPickle",), "loading a pickle can run its code; if you trust the files, set it to true"
    if options.runs_code and not transform.allow_code:
        yield ("allowCode",), f"type {transform.type} runs the file's code; if you trust it, set it to true"
