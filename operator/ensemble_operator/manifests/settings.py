"""Installation settings that the manifest builders need."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ensemble_operator.api.common_metadata import EnsembleDefaults
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.runtime_releases import CURRENT_RELEASE
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.slices import DRIVERS, DriverSchema
from ensemble_operator.manifests.resource_limits import ResourceLimits
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.capacity.gpu_support import CudaBuild, GpuPlatform, select_build
from ensemble_runtime.config.formats import source_info
from ensemble_runtime.util.trust import CERTIFICATES_VARIABLE

USER = 65532
"""The user ID that the images run as."""


_DIRECT_HOSTS = (
    *("localhost", "127.0.0.1", ".svc", ".cluster.local"),
    # Workload identity gets its credentials from these, which only the pod's own node can reach.
    *("169.254.169.254", "169.254.170.23", "metadata.google.internal"),
)


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """The private certificate authorities and the proxy through which pods reach model stores."""

    ca_certificates: str = ""
    http_proxy: str = field(default="", repr=False)
    https_proxy: str = field(default="", repr=False)
    no_proxy: str = ""

    def to_environment(self) -> dict[str, str]:
        """Return the variables of every container."""
        proxies = {"HTTP_PROXY": self.http_proxy, "HTTPS_PROXY": self.https_proxy}
        environment = {name: url for name, url in proxies.items() if url}
        if environment:
            environment["NO_PROXY"] = ",".join(filter(None, (*_DIRECT_HOSTS, self.no_proxy)))
        # Clients differ in the spelling that they read or prefer.
        environment |= {name.lower(): value for name, value in environment.items()}
        if self.ca_certificates:
            environment[CERTIFICATES_VARIABLE] = self.ca_certificates
        return environment


@dataclass(frozen=True, slots=True)
class NetworkPeers:
    """The NetworkPolicyPeers that may connect to the pods of ensembles."""

    clients: tuple[dict[str, Any], ...]
    monitors: tuple[dict[str, Any], ...]
    """The operator, and whoever else reads metrics."""


@dataclass(frozen=True, slots=True)
class PodSettings:
    """Installation-wide settings of every pod."""

    image_onnx: str
    """The image without torch and CUDA."""
    image_full: str
    """The image with torch and CUDA."""
    pull_policy: str = "IfNotPresent"
    service_account: str | None = None
    """Used if the ensemble names no service account; None selects the namespace's default."""
    pull_secrets: tuple[str, ...] = ()
    model_cache_claim: str | None = None
    """PersistentVolumeClaim of the model cache, in the ensemble's namespace; None uses an ephemeral volume."""
    model_cache_mib: int = 0
    """Size limit of the model cache; 0 is unlimited."""
    drivers: Mapping[str, DriverSchema] = field(default_factory=lambda: DRIVERS)
    """DRA drivers of the GPUs in ResourceSlices, by driver name."""
    log_level: str = "INFO"
    rules: ResourceLimits = field(default_factory=ResourceLimits)
    """Container resource rules of the pod's namespace."""
    user: int | None = USER
    """User and group ID of all containers and volumes; None lets the namespace assign them."""
    network: NetworkSettings = field(default_factory=NetworkSettings)
    platforms: tuple[str, ...] = ()
    """The platforms of the images, such as linux/amd64. It is empty if they are unknown."""
    gpu_images: Mapping[CudaBuild, str] = field(default_factory=dict)
    """The images to choose from for GPUs, in order of preference. Without a match, they get `image_full`."""
    find_gpu_platform: Callable[[Device], GpuPlatform] = field(default=lambda _: GpuPlatform(), compare=False)
    network_peers: NetworkPeers | None = None
    """None unless the administrator has requested NetworkPolicies for every ensemble."""
    runtime_release: int = CURRENT_RELEASE
    """The release of the runtime in the pod's image. See `api.runtime_releases`."""
    defaults: EnsembleDefaults = field(default_factory=EnsembleDefaults)
    image_versions: tuple[str, ...] = ()
    """The pins of the default images, as far as the administrator has listed them."""

    def image(self, ensemble: InferenceEnsemble, devices: Sequence[Device]) -> str:
        """Return the ensemble's own image, or else the smallest one that can serve the members on these devices."""
        if ensemble.spec.placement.image is not None:
            return ensemble.spec.placement.image
        return self.images[self.select_variant(ensemble.spec, devices)]

    @property
    def images(self) -> dict[str, str]:
        """The images by variant."""
        for_gpus = {build.image: image for build, image in self.gpu_images.items()}
        return {"onnx": self.image_onnx, "full": self.image_full, **for_gpus}

    def select_variant(self, spec: EnsembleSpec, devices: Sequence[Device]) -> str:
        """Return the key in `images` of the smallest image that can serve the members on these devices."""
        variant = spec.placement.image_variant
        if variant is not None:
            # An installation with only one image for GPUs has it as `full`, whichever CUDA it contains.
            return variant if variant in self.images else "full"
        models = [member.model for member in spec.members]
        stacking = spec.combination.model
        sources = [*models, stacking] if stacking else models
        needs_full = any(source_info(source).image == "full" for source in sources)
        platforms = {self.find_gpu_platform(device) for device in devices if device.kind is DeviceKind.GPU}
        if platforms and (build := select_build(platforms, spec.gpu_frameworks, self.gpu_images)):
            return build.image
        return "full" if needs_full or platforms else "onnx"
