"""The operator's settings, read from ENSEMBLES_* environment variables. An invalid value aborts the start."""

from __future__ import annotations

import platform
import ssl
import textwrap
from collections.abc import Mapping
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, Json, StringConstraints, ValidationError

from ensemble_operator.api.common_metadata import EnsembleDefaults
from ensemble_operator.inventory.slices import DriverSchema
from ensemble_operator.manifests.settings import NetworkPeers
from ensemble_runtime.config.capacity.gpu_support import BUILDS, CudaBuild
from ensemble_runtime.config.member import Pin
from ensemble_runtime.errors import EnsembleError

PREFIX = "ENSEMBLES_"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Kubernetes architecture names by Linux machine name."""

Image = Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=1024)]
Port = Annotated[int, Field(ge=0, le=65_535)]
ProxyUrl = Annotated[
    str, StringConstraints(pattern=r"^(https?://([^\s/?#@\[\]]+@)?([-\w.]+|\[[0-9a-f:]+\])(:\d{1,5})?/?)?$")
]
"""Clients quote a URL that they cannot parse in their errors, with its password."""


def _check_certificates(text: str) -> str:
    if "PRIVATE KEY" in text:
        raise ValueError("got a private key, which every pod would receive; pass only certificates")
    try:
        # Comments between the certificates may have other characters.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text.encode("ascii", "replace").decode())
    except ssl.SSLError:
        raise ValueError("expected certificates in PEM") from None
    return text


class SettingsError(EnsembleError):
    """A setting is missing or invalid. The message names the environment variable."""

    exit_code = 78


class Settings(BaseModel):
    """The operator's settings. `namespace` is read from ENSEMBLES_NAMESPACE, and so on."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    namespace: str = Field("", description="Namespace to watch. If empty, the whole cluster.")
    watch_namespaces: Annotated[str, StringConstraints(pattern=r"^([a-z0-9-]+( *, *[a-z0-9-]+)*)?$")] = Field(
        "",
        description=(
            "Comma-separated namespaces whose ensembles are managed, while nodes and pods are read in the whole "
            "cluster. Ignored if `namespace` is set."
        ),
    )
    installation: str = Field(
        "", description="Identifies the replicas of one installation, so that a standby is not reported as a conflict."
    )
    runtime_image_onnx: Image = Field(description="Image of the runtime for ensembles whose members are all ONNX.")
    runtime_image_full: Image = Field(description="Image of the runtime with torch, for all other ensembles.")
    runtime_image_cuda12: str = Field(
        "", max_length=1024, description="Image of the runtime for GPUs and drivers that need CUDA 12. Optional."
    )
    runtime_versions: Json[tuple[Pin, ...]] | None = Field(
        None,
        description=(
            'The versions in these images, in JSON, e.g. ["python==3.14"]. An ensemble whose pickles need others '
            "keeps its image."
        ),
    )
    upgrade_runtimes: bool = Field(False, description="Restart the ensembles that run other images than these.")
    max_runtime_upgrades: int = Field(2, ge=1, le=1000, description="Maximum number of such restarts at a time.")
    match_gpus: bool = Field(
        True,
        description=(
            "Choose the image by each GPU's driver and compute capability, and skip GPUs that no image supports. If "
            "false, every GPU gets the full image."
        ),
    )
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = Field(
        "IfNotPresent", description="Pull policy of the runtime images."
    )
    runtime_platforms: Annotated[str, StringConstraints(pattern=r"^([a-z0-9]+/[a-z0-9]+(,[a-z0-9]+/[a-z0-9]+)*)?$")] = (
        Field(
            "",
            description=(
                "Platforms that the runtime's images are built for, e.g. linux/amd64,linux/arm64: other nodes are not "
                "used. Defaults to the operator's own platform."
            ),
        )
    )
    user_ids: Literal["Fixed", "Assigned"] = Field(
        "Fixed",
        description=(
            "Fixed: pods run as user and group 65532. Assigned: pods set no IDs, for clusters that give each "
            "namespace a range of its own, as OpenShift does."
        ),
    )
    debounce_seconds: float = Field(
        0.1, ge=0, le=60, description="Seconds to collect changes before a reconcile cycle starts."
    )
    lease_namespace: str = Field(
        "",
        description=(
            "Namespace of the cluster-wide leader election Lease; must be the same for all releases. Defaults to "
            "kube-system. A namespaced operator keeps its Lease in its own namespace."
        ),
    )
    resync_seconds: float = Field(
        600, ge=5, le=86_400, description="Seconds between full relists, in case a watch missed events."
    )
    plan_seconds: float = Field(
        20, gt=0, le=600, description="Planning time limit per cycle; the best plans so far are then used."
    )
    max_pod_changes: int = Field(100, ge=1, le=100_000, description="Maximum number of pods that one cycle deletes.")
    default_cpu_devices: int = Field(
        2,
        ge=0,
        le=65_536,
        description="CPU devices of a new ensemble without an objective or `devices.max`; 0 is one for each member.",
    )
    cross_namespace_preemption: Literal["PriorityClass", "SpecPriority"] = Field(
        "PriorityClass",
        description=(
            "Ranking of ensembles in different namespaces. PriorityClass: by the PriorityClass of their pods, and "
            "victims are evicted within their disruption budgets. SpecPriority: by spec.priority, and victims are "
            "deleted; use it only if all authors of ensembles trust each other."
        ),
    )
    allow_custom_code: bool = Field(
        False, description="Create pods for ensembles with members in format Python, or with an image of their own."
    )
    custom_code_namespaces: str = Field("", description="Comma-separated namespaces in which custom code is allowed.")
    allow_pickle: bool = Field(True, description="Allow pickles and their modules where custom code is not allowed.")
    placement_env: str = Field("", description="Comma-separated further variables that spec.placement may set.")
    placement_mount_paths: str = Field("", description="Comma-separated further directories for its mounts.")
    placement_secrets: str = Field("", description="Comma-separated Secrets that its variables and volumes may use.")
    placement_secret_namespaces: str = Field(
        "", description="Comma-separated namespaces in which they may use any Secret of that namespace."
    )
    placement_writable_claims: str = Field("", description="Comma-separated claims that its volumes may write to.")
    placement_csi_drivers: str = Field("", description="Comma-separated CSI drivers that its volumes may use.")
    ensemble_defaults: Json[EnsembleDefaults] | None = Field(
        None, description="The labels, annotations, tolerations and RuntimeClasses of all ensembles, in JSON."
    )
    runtime_ca_certificates: Annotated[str, AfterValidator(_check_certificates)] = Field(
        "", max_length=65_536, description="Certificate authorities in PEM that pods trust besides the public ones."
    )
    runtime_http_proxy: ProxyUrl = Field("", repr=False, description="The pods' proxy for http:// addresses.")
    runtime_https_proxy: ProxyUrl = Field("", repr=False, description="The pods' proxy for https:// addresses.")
    runtime_no_proxy: str = Field("", description="Comma-separated hosts and domains that pods reach directly.")
    static_inventory: str = Field(
        "", description="Name of a ConfigMap that lists nodes and node pools (the static inventory)."
    )
    static_namespace: str = Field("", description="Namespace of that ConfigMap. Defaults to `namespace`.")
    model_cache_claim: str = Field(
        "", description="PersistentVolumeClaim of the model cache in each namespace. If empty, a cache per pod."
    )
    model_cache_mib: int = Field(0, ge=0, le=2**30, description="Size limit of the model cache in MiB; 0 for none.")
    node_patience_seconds: float = Field(
        600, ge=1, le=86_400, description="Seconds to wait for a node pool to scale up before trying others."
    )
    gpu_reserve_mib: int = Field(
        600, ge=0, le=2**20, description="Memory of each GPU reserved for the driver and CUDA context, in MiB."
    )
    dra_drivers: Json[dict[str, DriverSchema]] = Field(
        {},
        description=(
            "DRA drivers that publish GPUs besides gpu.nvidia.com, in JSON: their names for the attributes uuid, "
            'product, kind and profile and the capacity memory, e.g. {"gpu.example.com": {"product": "model"}}.'
        ),
    )
    network_peers: Json[NetworkPeers] | None = Field(
        None,
        description=(
            'Give each ensemble NetworkPolicies that admit only these peers, in JSON: {"clients": [...], "monitors": '
            "[...]}. The monitors must include the operator."
        ),
    )
    eviction_webhook: Annotated[str, StringConstraints(pattern=r"^([a-z0-9-]+/[a-z0-9-]+)?$")] = Field(
        "",
        description=(
            "NAMESPACE/NAME of the eviction webhook's Service. Its ValidatingWebhookConfiguration has the same name. "
            "If empty, no eviction waits for a replacement."
        ),
    )
    max_eviction_hold_seconds: float = Field(
        720, ge=0, le=86_400, description="Maximum time for which an eviction waits for a replacement."
    )
    has_standby: bool = Field(
        False, description="Whether a standby runs. A PodDisruptionBudget then keeps held evictions during a failover."
    )
    webhook_port: Port = Field(10250, description="Port of the eviction webhook; 0 picks a free port.")
    liveness_port: Port = Field(8080, description="Port of /healthz; 0 picks a free port.")
    metrics_port: Port = Field(8081, description="Port of /metrics; 0 picks a free port.")
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = Field("INFO", description="Minimum log level.")
    log_format: Literal["json", "text"] = Field("json", description="JSON lines, or plain text.")

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The managed namespaces, sorted. The result is empty if all are managed."""
        return tuple(sorted({name.strip() for name in (self.namespace or self.watch_namespaces).split(",")} - {""}))

    @property
    def defaults(self) -> EnsembleDefaults:
        """The defaults of all ensembles, which are empty if the variable is unset."""
        return self.ensemble_defaults or EnsembleDefaults()

    @property
    def gpu_images(self) -> dict[CudaBuild, str]:
        """The images to choose from for a GPU, in order of preference."""
        images = {"full": self.runtime_image_full, "cuda12": self.runtime_image_cuda12}
        return {build: images[build.image] for build in BUILDS if self.match_gpus and images[build.image]}

    @property
    def platforms(self) -> tuple[str, ...]:
        """The platforms of the runtime images. The default is the operator's own: the images are built together."""
        machine = platform.machine().lower()
        own = f"linux/{_ARCHITECTURES.get(machine, machine)}"
        return tuple(self.runtime_platforms.split(",")) if self.runtime_platforms else (own,)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Self:
        """Read the settings. Unset and empty variables take their defaults.

        Raises:
            SettingsError: With one line per missing or invalid variable.
        """
        given = {
            name: value for name in cls.model_fields if (value := environment.get(env_var_name(name), "").strip()) != ""
        }
        try:
            return cls.model_validate(given)
        except ValidationError as error:
            lines = [f"{env_var_name(str(e['loc'][0]))}: {_format_reason(e['type'], e['msg'])}" for e in error.errors()]
            raise SettingsError("\n".join(lines)) from None


def describe_settings() -> str:
    """Return the help text with each variable's description and default."""
    lines = []
    for name, field in Settings.model_fields.items():
        default = "required" if field.is_required() else f"default: {field.default}" if field.default != "" else ""
        text = f"{field.description} {f'({default})' if default else ''}".rstrip()
        lines += [env_var_name(name), *textwrap.wrap(text, 76, initial_indent="    ", subsequent_indent="    ")]
    return "\n".join(lines)


def split_list(text: str) -> tuple[str, ...]:
    """Return the entries of a comma-separated setting."""
    return tuple(text.replace(",", " ").split())


def env_var_name(name: str) -> str:
    """Return the environment variable of a setting."""
    return PREFIX + name.upper()


def _format_reason(kind: str, message: str) -> str:
    return "missing" if kind == "missing" else message.lower()
