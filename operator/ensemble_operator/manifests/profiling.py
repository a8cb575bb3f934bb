"""Builds profiling pods, parses their results, and selects the ModelProfiles that match an ensemble's row size."""

from __future__ import annotations

import json
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass

from ensemble_operator.api.cpu_types import is_cpu_type
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.inventory.cpu import GPU_EXCLUSIVE_MILLIS, GPU_MILLIS, count_cores
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.gpu_labels import get_resource_name
from ensemble_operator.inventory.unpinned import get_pinned_node
from ensemble_operator.manifests import labels, model_volumes
from ensemble_operator.manifests.fusion import can_be_fused
from ensemble_operator.manifests.objects import (
    Object,
    Owner,
    build_config_map,
    dump_without_defaults,
    hash_json,
    make_profiling_name,
)
from ensemble_operator.manifests.pod import CONFIG_FOLDER, FILE_OPTIONS, Workload, build_claim_template, build_pod
from ensemble_operator.manifests.resource_limits import MEMORY, ResourceLimits
from ensemble_operator.manifests.resources import MIB, TORCH_BYTES, Resources
from ensemble_operator.manifests.runtime_config import to_runtime_device
from ensemble_operator.manifests.settings import PodSettings
from ensemble_operator.manifests.transforms import describe_program, is_profiled_on_samples
from ensemble_operator.planner.variants.partitioning import pair_type
from ensemble_operator.profiles.profile import Layer, Point, Profile, TransformFacts
from ensemble_operator.profiles.table import dump_known_point, parse_layers, parse_point, parse_transform_facts
from ensemble_runtime.config import DeviceKind, Member, ModelSource, TensorSpec
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.transforms.spec import list_module_members
from ensemble_runtime.util.termination_message import unpack


@dataclass(frozen=True, slots=True)
class RowSize:
    """The size of the rows that an ensemble passes to its models."""

    row_bytes: int
    elsewhere: frozenset[str] = frozenset()
    """Digests of models that an older ensemble uses with another row size."""


def is_measured(document: ModelProfile) -> bool:
    """Return whether the operator measured the profile, as opposed to a user writing it."""
    return document.metadata.labels.get("app.kubernetes.io/managed-by") == labels.MANAGER


def lacks_row_size(document: ModelProfile) -> bool:
    """Return whether the profile was measured without recording the row size."""
    return document.spec.row_bytes is None and is_measured(document)


def select_profiles(documents: Iterable[ModelProfile], rows: RowSize) -> tuple[ModelProfile, ...]:
    """Return the profiles for this row size. Later ones take precedence, so user-written matches come last."""
    possible = [document for document in documents if document.spec.row_bytes in (None, rows.row_bytes)]
    stated = {_get_profile_key(document) for document in possible if document.spec.row_bytes is not None}
    holding = [
        document
        for document in possible
        if not lacks_row_size(document) or _is_assumed_to_match(document, rows, stated)
    ]
    return tuple(sorted(holding, key=lambda one: one.spec.row_bytes is not None and not is_measured(one)))


def _is_assumed_to_match(document: ModelProfile, rows: RowSize, stated: Container[object]) -> bool:
    """Return whether a profile without a row size is assumed to apply to these rows."""
    return document.spec.model.sha256 not in rows.elsewhere and _get_profile_key(document) not in stated


def _get_profile_key(document: ModelProfile) -> object:
    spec = document.spec
    return spec.model.sha256, spec.device_type, spec.precision, spec.partition


REQUEST_FILE = "request.json"
PINS_FILE = "/tmp/pins.json"  # noqa: S108  # in the pod, a volume of its own
DEADLINE_SECONDS = 3600
"""The time limit of a pod. Points measured before it expires are kept."""
GPU_PROFILER_BYTES = GPU_CELL_BYTES + TORCH_BYTES
"""The host memory that a pod requests for profiling on a GPU."""
CPU_PROFILER_BYTES = 1024 * MIB
"""The memory that a pod requests for profiling on a CPU device."""
_SHARED_MEMORY_BYTES = 64 * MIB
_MIN_MEMORY_BYTES = 512 * MIB
"""The minimum for profiling. A smaller quota rejects the pod."""


def build_profiling_objects(
    ensemble: InferenceEnsemble,
    uid: str,
    member: MemberSpec,
    device: Device,
    settings: PodSettings,
    *,
    second: Device | None = None,
    digest: str | None = None,
    batch_sizes: Iterable[int] | None = None,
    known: Sequence[Point] = (),
    needs_layers: bool = False,
) -> list[Object]:
    """Build the profiling pod, the ConfigMap with its request and, for a GPU with a UUID, a claim template.

    Args:
        ensemble: The owner of the objects, which also declares the member's inputs and outputs.
        device: The device that the pod holds while it runs.
        second: A CPU device on the same node, to profile the member partitioned over both.
        digest: The model's digest. If it is None, the pod computes it.
        batch_sizes: The batch sizes to profile. The default is all that the member allows.
        known: Existing points. If given, only their fusion costs are measured.
        needs_layers: With `known`, whether the layers are measured too.
    """
    owner = Owner.of(ensemble, uid)
    type_ = device.type if second is None else pair_type(device.type, second.type)
    partition = None if second is None else member.partition
    key = digest or member.model.uri, type_, member.precision.value, partition
    name = make_profiling_name(key, hash_profiling_inputs(ensemble.spec, member))
    common_labels = labels.build_common_labels(owner.name, labels.PROFILER)
    is_claimed = device.driver is not None
    fields = {field: getattr(member, field) for field in (*_MODEL_FIELDS, "name", "precision", "prepare")}
    pinned = Member(model=_pin_model(member, digest), **fields)
    files = [Member(name=member.name, model=pinned.model, prepare=member.prepare)]
    files += model_volumes.list_samples_to_fetch(ensemble.spec) if second is None else []
    in_pod = {
        "transforms": model_volumes.resolve_transforms_in_pod(ensemble.spec.transforms),
        "verification": model_volumes.resolve_verification_in_pod(ensemble.spec.verification),
    }
    program = describe_program(ensemble.spec.model_copy(update=in_pod), member, device.kind)
    files += model_volumes.list_transform_files_to_fetch(ensemble.spec.transforms) if program else []
    sources = _list_sources(files)
    # Without a Secret, the container downloads the files itself.
    is_private = any(source.secret_name for source in sources)
    fetches = model_volumes.plan_fetch_steps(files if is_private else [], unpinned=True)
    options = [*FILE_OPTIONS, *(["--pins", PINS_FILE] if fetches else [])]
    workload = Workload(
        node=get_pinned_node([device]),
        devices=[device],
        resources=_compute_device_resources(device, settings.rules)
        if second is None
        else _compute_pair_resources(device, second, settings.rules),
        image=settings.image(ensemble, [device]),
        command=["profile" if second is None else "partition", *options, f"{CONFIG_FOLDER}/{REQUEST_FILE}"],
        config_map=name,
        claims=model_volumes.list_claims(sources),
        fetches=fetches,
        pins=PINS_FILE,
        claim_template=name if is_claimed else None,
        # A pod with GPUs can also have CPU devices, which must be profiled even if there are only GPU nodes.
        tolerates_gpu_nodes=ensemble.spec.can_use_gpus,
    )
    template = build_pod(workload, ensemble.spec.placement, settings)
    template.spec.update(restartPolicy="Never", activeDeadlineSeconds=DEADLINE_SECONDS)
    devices = [device] if second is None else [device, second]
    annotations = labels.annotate_devices(devices, [], is_pinned=workload.node is not None)
    annotations[labels.ROW_BYTES] = str(ensemble.spec.row_bytes)
    metadata = owner.metadata(name, common_labels, annotations)

    profiled = model_volumes.resolve_member_in_pod(pinned).model_copy(update={"partition": partition})
    inputs = [_dump_tensor(tensor) for tensor in ensemble.spec.inputs]
    sizes = [point.batch_size for point in known] or list(batch_sizes or member.batch_sizes)
    extent = {"devices": [_dump_device_slot(each) for each in devices], "batchSizes": sizes}
    request: Object
    if second is None:
        outputs = [
            _dump_tensor(tensor) for tensor in ensemble.spec.combination.to_member_outputs(ensemble.spec.outputs)
        ]
        request = {"members": [dump_without_defaults(profiled)], "inputs": inputs, "outputs": outputs, **extent}
        request |= _describe_samples(ensemble.spec) | program
        request |= {"folds": True} if can_be_fused(ensemble.spec, member, device.kind) else {}
        request |= _describe_completion(known, needs_layers=needs_layers)
    else:
        request = {"member": dump_without_defaults(profiled), "inputs": inputs, **extent, "chart": False}
    data = {REQUEST_FILE: json.dumps(request)} | {fetch.file: fetch.request for fetch in fetches}
    return [
        build_config_map(owner.metadata(name, common_labels), data),
        *([build_claim_template(owner.metadata(name, common_labels), [device], settings)] if is_claimed else []),
        template.to_pod(metadata),
    ]


def _list_sources(files: Iterable[Member]) -> list[ModelSource]:
    return [source for file in files for source in file.sources]


def _describe_samples(spec: EnsembleSpec) -> Object:
    verification = model_volumes.resolve_verification_in_pod(spec.verification)
    if verification is None:
        return {}
    return {"verification": dump_without_defaults(verification)}


def _describe_completion(known: Sequence[Point], *, needs_layers: bool) -> Object:
    if not known:
        return {}
    layers_key = "layers" if needs_layers else "skipLayers"
    return {"known": list(map(dump_known_point, known)), layers_key: True}


def hash_profiling_inputs(spec: EnsembleSpec, member: MemberSpec) -> str:
    """Hash the other inputs that can make profiling fail: the file's source, its tensors and the pod's settings.

    Ensembles share a profiling pod only if this hash is equal, so that a mistake in one does not affect the others.
    """
    fields = dump_without_defaults(
        spec, include={"inputs", "outputs", "placement"}, exclude={"placement": _NODE_SELECTION_FIELDS}
    )
    if rule_traits(spec.combination.rule).pads_members:  # a narrower member fails under any other rule
        fields["padsMembers"] = True
    if spec.verification is not None and is_profiled_on_samples(spec):  # other members can do without
        fields["verification"] = dump_without_defaults(spec.verification)
    if member.name in list_module_members(spec):
        fields |= dump_without_defaults(spec, include={"transforms"})
    if member_fields := dump_without_defaults(member, include=_MODEL_FIELDS):
        fields["member"] = member_fields
    return hash_json([*map(dump_without_defaults, member.sources), fields], 8)


_MODEL_FIELDS = {
    "inputs",
    "outputs",
    "classes",
    "level",
    "rows_interact",
    "columns",
    "returns",
    "categories",
    "detection",
    "dropout",
    "engines",
    "calibration",
}
"""The member fields that affect how its model is served and profiled."""
_NODE_SELECTION_FIELDS = {"node_selector", "affinity", "tolerations", "device_pinning"}
"""The placement fields that only choose among devices of one type."""


def parse_profiles(message: str) -> tuple[Profile, ...]:
    """Parse the profiles in a profiling pod's termination message, which may be incomplete.

    Raises:
        ValueError: The message contains no profile, and is the reason of the failure instead.
    """
    points: dict[tuple[str, str, str], dict[int, Point]] = {}
    architectures: dict[str, str] = {}
    engines: dict[tuple[str, str, str], str] = {}
    facts: dict[tuple[str, str, str], TransformFacts] = {}
    layers: dict[tuple[str, str, str], tuple[Layer, ...]] = {}
    try:
        for record in unpack(message):
            key = (str(record["digest"]), str(record["deviceType"]), str(record["precision"]))
            point = parse_point(record)
            points.setdefault(key, {})[point.batch_size] = point
            if "architecture" in record:
                architectures[key[0]] = str(record["architecture"])
            if "engine" in record:
                engines[key] = str(record["engine"])[:256]
            if "transform" in record:
                facts[key] = parse_transform_facts(record["transform"])
            if "layers" in record:
                layers[key] = parse_layers(record["layers"])
    except (KeyError, TypeError) as error:
        raise ValueError(f"no profile: {error!r}") from error
    return tuple(
        Profile(
            *key,
            tuple(found[size] for size in sorted(found)),
            None,
            architectures.get(key[0]),
            engines.get(key),
            facts.get(key),
            layers.get(key, ()),
        )
        for key, found in points.items()
    )


def _pin_model(member: MemberSpec, digest: str | None) -> ModelSource:
    """Return the member's model source with the digest that is known from earlier profiles."""
    if member.rows_interact or member.model.class_name:  # the digest then covers more than the file
        return member.model
    return member.model.model_copy(update={"sha256": member.model.sha256 or digest})


def _dump_tensor(tensor: TensorSpec) -> Object:
    empty = {field for field in ("classes", "examples") if not getattr(tensor, field)}
    return tensor.model_dump(mode="json", by_alias=True, exclude_none=True, exclude=empty)


def _dump_device_slot(device: Device) -> Object:
    slot = to_runtime_device(device)
    if device.kind is DeviceKind.CPU:
        slot = slot.model_copy(update={"cores": (), "memory_bytes": 1})  # profiling determines the memory need
    return dump_without_defaults(slot)


def compute_profiler_bytes(device_types: Iterable[str]) -> int:
    """Return the memory that a pod requests for profiling on these devices, unless the spec or a quota changes it."""
    return sum(CPU_PROFILER_BYTES if is_cpu_type(name) else GPU_PROFILER_BYTES for name in device_types)


def _compute_device_resources(device: Device, rules: ResourceLimits) -> Resources:
    """Request the device. The pod finds out how much memory the model needs, so it sets no limit of its own."""
    if device.kind is DeviceKind.CPU:
        most = max(_MIN_MEMORY_BYTES, min(CPU_PROFILER_BYTES, rules.most.get(MEMORY, CPU_PROFILER_BYTES)))
        return Resources(
            1000 * count_cores(device), most // MIB * MIB, _SHARED_MEMORY_BYTES, (), True, memory_limited=False
        )
    gpus = ((get_resource_name(device), 1),) if device.driver is None else ()
    return Resources(GPU_MILLIS, GPU_PROFILER_BYTES, _SHARED_MEMORY_BYTES, gpus, False, memory_limited=False)


def _compute_pair_resources(device: Device, second: Device, rules: ResourceLimits) -> Resources:
    """Request a device pair with exclusive cores, as in serving. A GPU gets one core for its host thread."""
    cores = _compute_device_resources(second, rules)
    first = _compute_device_resources(device, rules)
    return Resources(
        cpu_millis=cores.cpu_millis + (first.cpu_millis if device.kind is DeviceKind.CPU else GPU_EXCLUSIVE_MILLIS),
        memory_bytes=cores.memory_bytes + first.memory_bytes,
        shared_memory_bytes=_SHARED_MEMORY_BYTES,
        gpus=first.gpus,
        exclusive=True,
        memory_limited=False,
    )
