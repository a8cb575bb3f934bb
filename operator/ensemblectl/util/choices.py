"""Enumerations that the library and the options of the CLI share. Imported for `--help`, so it must stay light."""

from enum import StrEnum


class Normalization(StrEnum):
    """Pixel normalization that a model was trained with."""

    IMAGENET = "imagenet"
    INCEPTION = "inception"
    CLIP = "clip"
    SHARES = "0-1"
    BYTES = "0-255"


DECLARED_GRAPH_SUFFIX = "-declared.onnx"
"""Marks a preprocessing graph in which `--normalize` replaces what the model's files record."""
MEAN_AND_STD = {
    Normalization.IMAGENET: ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
    Normalization.INCEPTION: ((0.5, 0.5, 0.5), (0.5, 0.5, 0.5)),
    Normalization.CLIP: ((0.48145466, 0.4578275, 0.40821073), (0.26862954, 0.26130258, 0.27577711)),
    Normalization.SHARES: ((0.0, 0.0, 0.0), (1.0, 1.0, 1.0)),
    Normalization.BYTES: ((0.0, 0.0, 0.0), (1 / 255, 1 / 255, 1 / 255)),
}
"""Per-channel mean and standard deviation, for pixels in [0, 1]."""


class PixelRange(StrEnum):
    """Value range that image pixels are converted to."""

    BYTES = "0-255"
    SHARES = "0-1"
    IMAGENET = "imagenet"


class ScoreFormat(StrEnum):
    """File format of scored rows."""

    PARQUET = "parquet"
    CSV = "csv"
    JSONL = "jsonl"


class SearchPart(StrEnum):
    """The parts of a manifest that `optimize --search` may change."""

    PRECISIONS = "precisions"
    MEMBERS = "members"
    CASCADE = "cascade"


class ImageBuilder(StrEnum):
    """The programs that build container images, in order of preference."""

    DOCKER = "docker"
    PODMAN = "podman"
    BUILDAH = "buildah"


class ImagePlatform(StrEnum):
    """The platform of a container image."""

    AMD64 = "linux/amd64"
    ARM64 = "linux/arm64"


class ImageVariant(StrEnum):
    """The variants of the runtime image."""

    ONNX = "onnx"
    FULL = "full"
    CUDA12 = "cuda12"
