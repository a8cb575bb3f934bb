"""The results of `ensemble-runtime profile` and `profile-transforms`. A later record replaces one of the same size."""

from typing import NotRequired, final

from typing_extensions import TypedDict


@final
class ProfilingProgress(TypedDict):
    """The number of batch sizes that have been measured."""

    member: str
    deviceType: str
    batchSize: int
    """The next size to measure, or 0 when the member is complete."""
    done: int
    total: int


class ProfileIdentity(TypedDict):
    """The profile that a record belongs to."""

    digest: str
    deviceType: str
    precision: str


class BatchCost(TypedDict):
    """The time and the memory for one batch size."""

    batchSize: int
    seconds: float
    memoryBytes: int


class LayerRecord(TypedDict):
    """A layer, and the fractions of a member's time and weights that it takes with all layers that it depends on."""

    digest: str
    time: float
    weights: float


class MemberCost(BatchCost, total=False):
    """The cost of a member's batch. `memoryBytes` excludes `baselineBytes`, which the libraries take."""

    baselineBytes: int
    engine: str
    contextBytes: int
    """On a GPU, the part of `memoryBytes` that the cells of a process share."""
    uploadSeconds: float
    """With `downloadSeconds`, the copies that overlap other batches. `seconds` excludes them."""
    downloadSeconds: float
    isForest: bool
    """Marks the quick record of a tree model."""
    furtherSeconds: float
    """The time per batch of each additional member of a fused group."""
    architecture: str
    layers: list[LayerRecord]


@final
class MemberRecord(ProfileIdentity, MemberCost):
    """A point of a member's profile."""


class ItemFacts(TypedDict):
    """The item on which transforms were measured."""

    item: str
    itemBytes: int
    files: dict[str, str]
    """The digests of the files that the manifest does not pin."""
    rowsPerItem: NotRequired[float]
    sharedBytes: NotRequired[int]
    """The memory of the loaded transforms, if forked workers share it."""


class TransformRecord(ProfileIdentity, BatchCost):
    """A point of the profile of an ensemble's transforms."""

    transform: ItemFacts
