"""The operator chooses the image by each GPU's driver and compute capability, or skips the GPU."""

import math

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, NODES, SLICES
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings
from ensemble_operator.inventory.builder import build_inventory
from ensemble_operator.inventory.node import parse_node
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.settings import PodSettings
from support.sample_objects import cluster_state

DIGEST = "a" * 64
DRIVER = "nvidia.com/cuda.driver-version.major"


def make_object(kind, name, **rest):
    metadata = {"name": name, "uid": name, "resourceVersion": "1", "generation": 1}
    metadata |= {"creationTimestamp": "2026-01-01T00:00:00Z"}
    namespace = {} if kind in ("Node", "ResourceSlice") else {"namespace": "n"}
    return {"apiVersion": "ensembles.dev/v1alpha1", "kind": kind, "metadata": metadata | namespace, **rest}


def node(driver=None, capability=None, product="NVIDIA-X", annotations=None, resource="nvidia.com/gpu"):
    labels = {"nvidia.com/gpu.product": product, "nvidia.com/gpu.memory": "16384"}
    labels |= {DRIVER: driver} if driver else {}
    for part, number in zip(("major", "minor"), (capability or "").split("."), strict=False):
        labels[f"nvidia.com/gpu.compute.{part}"] = number
    allocatable = {"cpu": "8", "memory": "32Gi", resource: "1"}
    body = make_object("Node", "node", status={"allocatable": allocatable})
    body["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    body["metadata"] |= {"labels": labels, "annotations": annotations}
    return body


class Operator:
    """Plans one ensemble, and renders its pod."""

    def __init__(self, model_format="ONNX", **settings):
        images = {"runtime_image_onnx": "onnx", "runtime_image_full": "full", "runtime_image_cuda12": "cuda12"}
        self.images = Settings(**images | settings).gpu_images
        self.scheduler = Scheduler(600 * 2**20, {}, gpu_images=tuple(self.images))
        tensor = {"datatype": "FP32", "shape": [4]}
        model = {"uri": "https://m/a", "format": model_format, "sha256": DIGEST}
        spec = {"members": [{"name": "a", "model": model, "batchSizes": [1]}], "devices": {"kinds": ["GPU"]}}
        spec |= {"inputs": [{"name": "x", **tensor}], "outputs": [{"name": "y", **tensor}]}
        self.ensemble = make_object("InferenceEnsemble", "e", spec=spec)

    def decide(self, machine, *others, slices=()):
        product = machine["metadata"]["labels"]["nvidia.com/gpu.product"]
        points = [{"batchSize": 1, "seconds": 0.01, "memoryMib": 1024}]
        profile = {"model": {"sha256": DIGEST}, "deviceType": product, "points": points}
        bodies = self.ensemble, make_object("ModelProfile", "a", spec=profile), machine, *others
        state = cluster_state(
            *bodies, slices={("", body["metadata"]["name"]): parse_record(SLICES, body) for body in slices}
        )
        return self.scheduler(state, math.inf).ensembles["n", "e"]

    def render(self, machine, *others, slices=()):
        cache, decision = ObjectCache(), self.decide(machine, *others, slices=slices)
        cache.observe(NODES, machine)
        for body in slices:
            cache.observe(SLICES, body)
        settings = PodSettings("onnx", "full", gpu_images=self.images, find_gpu_platform=cache.find_gpu_platform)
        ensemble = InferenceEnsemble.model_validate(parse_record(ENSEMBLES, self.ensemble).manifest())
        return build_replica_objects(ensemble, "e", 0, decision.placement.plans[0], decision.rollout.digests, settings)[
            -1
        ]


def image_of(pod):
    (image,) = {container["image"] for container in (*pod["spec"]["containers"], *pod["spec"]["initContainers"])}
    return image


@pytest.mark.parametrize(
    ("machine", "model_format", "image"),
    [
        (node(), "ONNX", "full"),
        (node("580", "9.0"), "ONNX", "full"),
        (node("latest", "x.y"), "ONNX", "full"),
        (node("535", "8.9"), "ONNX", "cuda12"),
        (node("580", "7.0"), "TorchScript", "cuda12"),
        (node("580", "10.0"), "TorchScript", "full"),
        (node("580", "10.0"), "ONNX", "cuda12"),
        (node(product="Tesla-V100-SXM2-16GB"), "ONNX", "cuda12"),
        (node(product="Quadro-P4000-like"), "TorchScript", "full"),
        (node(annotations={"cloud.google.com/cuda.driver-version.major": "535"}), "ONNX", "cuda12"),
    ],
)
def test_image_fits_the_node(machine, model_format, image):
    assert image_of(Operator(model_format).render(machine)) == image


def place(settings=None, **placement):
    operator = Operator(**settings or {})
    operator.scheduler.policy = TenantPolicy(custom_code_namespaces=("*",))
    operator.ensemble["spec"]["placement"] = placement
    return operator


@pytest.mark.parametrize(
    ("variant", "machine", "reason"),
    [
        ("full", node("570", "8.0"), "needs driver 580"),
        ("full", node("580", "7.0"), "compute capability 7.0"),
        ("onnx", node(), "has no CUDA"),
    ],
)
def test_own_image_skips_gpus_that_only_another_variant_supports(variant, machine, reason):
    assert image_of(place(image="own").render(machine)) == "own"

    decision = place(image="own", imageVariant=variant).decide(machine)

    assert not decision.placement.plans and reason in decision.shortage.message


def test_own_image_may_have_a_variant_that_the_chart_lacks():
    operator = place({"runtime_image_cuda12": ""}, image="own", imageVariant="cuda12")
    assert image_of(operator.render(node("535", "8.0"))) == "own"


def test_variant_selects_an_image_of_the_chart():
    assert image_of(place(imageVariant="cuda12").render(node("580", "9.0"))) == "cuda12"


def test_own_image_with_torch_gets_the_memory_of_the_full_image():
    def read_memory(**placement):
        return place(**placement).render(node())["spec"]["containers"][0]["resources"]["requests"]["memory"]

    assert read_memory(image="own", imageVariant="full") == read_memory() != read_memory(image="own")


def test_image_fits_the_dra_attributes():
    attributes = {"uuid": {"string": "GPU-1"}, "productName": {"string": "NVIDIA-X"}}
    attributes |= {"driverVersion": {"version": "580.82.7"}, "cudaComputeCapability": {"version": "7.0.0"}}
    device = {"name": "gpu-0", "attributes": attributes, "capacity": {"memory": {"value": "16Gi"}}}
    spec = {"driver": "gpu.nvidia.com", "nodeName": "node", "pool": {"name": "node"}, "devices": [device]}
    machine, slices = node(resource="pods"), [make_object("ResourceSlice", "s", spec=spec)]

    assert image_of(Operator().render(machine, slices=slices)) == "cuda12"
    assert "compute capability 7.0" in Operator(runtime_image_cuda12="").decide(machine, slices=slices).shortage.message


@pytest.mark.parametrize(
    ("machine", "settings", "reason"),
    [
        (node("470", "7.5"), {}, "cuda12 image needs driver 525 or later, got 470"),
        (node("580", "6.0"), {}, "no torch kernels for compute capability 6.0"),
        (node("535", "8.0"), {"runtime_image_cuda12": ""}, "full image needs driver 580 or later, got 535"),
    ],
)
def test_unsupported_gpu_is_skipped_with_the_reason(machine, settings, reason):
    decision = Operator("TorchScript", **settings).decide(machine)

    assert not decision.placement.plans and not decision.profiling.missing and reason in decision.shortage.message


def test_matching_can_be_disabled():
    assert image_of(Operator(match_gpus=False).render(node("470", "3.7"))) == "full"


@pytest.mark.parametrize(("driver", "image"), [("535", "cuda12"), ("470", "full")])
def test_new_labels_keep_the_running_pod(driver, image):
    operator = Operator()
    pod = operator.render(node())
    pod["metadata"] |= {"uid": "pod", "resourceVersion": "1", "creationTimestamp": "2026-01-01T00:00:00Z"}
    pod["spec"]["nodeName"] = "node"
    pod["status"] = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}

    for each in (operator, Operator()):  # the second one has just started
        desired = each.render(node(driver, "8.0"), pod)
        assert (desired["metadata"]["name"], desired["metadata"]["labels"]) == (
            pod["metadata"]["name"],
            pod["metadata"]["labels"],
        )
        assert image_of(desired) == image


@pytest.mark.parametrize(("resource", "vendor"), [("amd.com/gpu", "AMD"), ("gpu.intel.com/i915", "Intel")])
def test_other_vendors_get_a_note(resource, vendor):
    (found,) = build_inventory([parse_node(node(resource=resource))]).nodes

    assert not found.devices and found.notes[0].startswith(f"{vendor} GPUs are not supported")
