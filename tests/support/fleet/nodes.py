"""kube-scheduler, the kubelets and the containers of a simulated fleet."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass
from datetime import datetime

from ensemble_operator.inventory.node import parse_quantity
from ensemble_operator.manifests import labels
from ensemble_runtime.util.termination_message import pack
from support.fleet.hardware import BATCH_SIZE, GPU, Failure, Machine, Model
from support.sample_objects import Body
from support.simulated_cluster import SUCCEEDED, ApiServer, get_image, get_key, is_available, is_live, is_preflight_pod

START_SECONDS = 10.0
"""The time for a container to become ready, to fail, or to profile."""
RESTART_SECONDS = 10.0
CRASHING_IMAGE = "crashes-with-69"
"""A serving container with this image reports a device failure on every node."""
MISTYPED_IMAGE = "mistyped"
"""No registry has this image."""
HANGING_IMAGE = "hangs"
"""A serving container with this image never becomes ready."""
MISSING_SECRET = "missing"
"""No namespace has this Secret."""
MISSING_FILE = "no-such-file"
"""No store has a file with this in its URI."""
EXPIRED_SECRET = "expired"
"""The store rejects the key in this Secret."""
_OOM_KILLED = {"exitCode": 137, "reason": "OOMKilled"}
_OUT_OF_MEMORY = 70
_EXITS = {
    Failure.CUDA: {"exitCode": 69, "message": "CUDA cannot be initialized"},
    Failure.HOOK: {"exitCode": 128, "reason": "StartError", "message": "driver/library version mismatch"},
    Failure.CRASH: {"exitCode": 139, "reason": "Error"},
    Failure.HANG: {"exitCode": 139, "reason": "Error"},
}
_MIN_SERVING_BYTES = 256 * 2**20
_TERMINATION_SECONDS = 5.0


@dataclass
class Container:
    """A pod on a machine."""

    machine: Machine
    gpus: list[int]
    millis: int
    due: float
    """When its state next changes."""
    failures: int = 0
    has_image: bool = False
    memory_bytes: int = 0

    @property
    def is_on_broken_machine(self) -> bool:
        return self.machine.is_broken_for(uses_gpu=bool(self.gpus))


def is_profiler(pod: Body) -> bool:
    return pod["metadata"].get("labels", {}).get(labels.COMPONENT) == labels.PROFILER


def is_serving_pod(pod: Body) -> bool:
    return pod["metadata"].get("labels", {}).get(labels.COMPONENT) == labels.SERVING


def get_pod_set(pod: Body) -> tuple[str, str]:
    """Return what the pods of one replica have in common: the namespace, and the name without the shard's number."""
    return pod["metadata"]["namespace"], pod["metadata"]["name"].rpartition("-")[0]


def _get_requests(pod: Body) -> tuple[int, int]:
    """Return the GPUs and the millicores of a pod."""
    requests = pod["spec"]["containers"][0]["resources"]["requests"]
    return int(requests.get(GPU, 0)), parse_quantity(requests.get("cpu", 0), per=1000)


def get_amount(pod: Body, resource: str, kind: str = "requests") -> int:
    """Return the millicores, bytes or GPUs of a pod's main container."""
    amounts = pod["spec"]["containers"][0]["resources"].get(kind, {})
    return parse_quantity(amounts.get(resource, 0), per=1000 if resource == "cpu" else 1)


def _list_node_rules(pod: Body, kind: str) -> list[Body]:
    affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ())
    return [rule for term in terms for rule in term.get(kind, ())]


def is_pinned(pod: Body) -> bool:
    return bool(_list_node_rules(pod, "matchFields"))


def _selects(pod: Body, machine: Machine) -> bool:
    if not pod["spec"].get("nodeSelector", {}).items() <= machine.labels.items():
        return False
    features = {rule["key"] for rule in _list_node_rules(pod, "matchExpressions") if "cpuid" in rule["key"]}
    return features <= machine.labels.keys() and all(
        machine.name in rule["values"] for rule in _list_node_rules(pod, "matchFields")
    )


def _list_anti_affinity_terms(pod: Body) -> list[Body]:
    anti_affinity = pod["spec"].get("affinity", {}).get("podAntiAffinity", {})
    preferences = anti_affinity.get("preferredDuringSchedulingIgnoredDuringExecution", ())
    return [preference["podAffinityTerm"] for preference in preferences]


def _is_selected(pod: Body, selector: Body) -> bool:
    pod_labels = pod["metadata"].get("labels", {})
    for rule in selector.get("matchExpressions", ()):
        if (pod_labels.get(rule["key"]) in rule["values"]) != (rule["operator"] == "In"):
            return False
    return selector["matchLabels"].items() <= pod_labels.items()


def _list_repelling_keys(pod: Body, other: Body) -> list[str]:
    """Return a topology key for each rule that keeps a new pod away from a scheduled one.

    kube-scheduler applies the anti-affinity of both pods. A spread constraint ignores terminating pods.
    """
    rules = [(term, other) for term in _list_anti_affinity_terms(pod)]
    rules += [(term, pod) for term in _list_anti_affinity_terms(other)]
    if is_live(other):
        rules += [(constraint, other) for constraint in pod["spec"].get("topologySpreadConstraints", ())]
    return [rule["topologyKey"] for rule, target in rules if _is_selected(target, rule["labelSelector"])]


def _find_failure(pod: Body, container: Container) -> Failure | None:
    if container.is_on_broken_machine:
        return container.machine.failure
    if is_serving_pod(pod) and CRASHING_IMAGE in get_image(pod):
        return Failure.CUDA
    return Failure.HANG if is_serving_pod(pod) and HANGING_IMAGE in get_image(pod) else None


def _find_fetch_error(fetch: Body, config_map: Body | None) -> Body | None:
    """Return the status of an init container that cannot download its files, or None."""
    secrets = [source["secretRef"]["name"] for source in fetch.get("envFrom", ())]
    if MISSING_SECRET in secrets:
        return {
            "state": {
                "waiting": {"reason": "CreateContainerConfigError", "message": f'secret "{MISSING_SECRET}" not found'}
            }
        }
    if EXPIRED_SECRET not in secrets and MISSING_FILE not in str(config_map):
        return None
    ended = {"exitCode": 66, "message": f"ensemble-runtime: the store returned {403 if secrets else 404}"}
    return {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": ended}}


def is_good_image(image: str) -> bool:
    return not any(name in image for name in (CRASHING_IMAGE, MISTYPED_IMAGE, HANGING_IMAGE))


def count_gpus(pod: Body) -> int:
    return _get_requests(pod)[0]


class Nodes:
    """Binds pods to machines, and runs them."""

    def __init__(self, api: ApiServer) -> None:
        self._api = api
        self.machines: dict[str, Machine] = {}
        self.models: dict[str, Model] = {}
        """By digest."""
        self.containers: dict[str, Container] = {}
        """By pod UID."""
        self.is_registry_down = False
        self.reports_fusion_costs = True

    def list_free_gpus(self, machine: Machine) -> list[int]:
        if machine.is_plugin_down:
            return []
        used = {gpu for container in self._list_containers(machine) for gpu in container.gpus}
        return [gpu for gpu in range(machine.gpus) if gpu not in used]

    def is_starting(self, pod: Body) -> bool:
        """Return whether a pod is about to be scheduled, to become ready, to be collected, or to fail once or twice."""
        container = self.containers.get(pod["metadata"]["uid"])
        if container is None:
            return "status" not in pod or pod["status"]["phase"] in ("Succeeded", "Failed")
        return not is_available(pod) and container.failures < 2 and is_live(pod) and self._has_ready_shards(pod)

    def remove_pod(self, pod: Body) -> None:
        self._api.remove(get_key(pod))
        self.containers.pop(pod["metadata"]["uid"], None)

    def step(self) -> None:
        """Advance every pod to the present time."""
        pods = self._api.list_objects("Pod")
        for uid in self.containers.keys() - {pod["metadata"]["uid"] for pod in pods}:
            del self.containers[uid]
        for pod in pods:
            container = self.containers.get(pod["metadata"]["uid"])
            if not is_live(pod):
                self._terminate(pod, container)
            elif "nodeName" not in pod["spec"]:
                self.schedule(pod)
            elif container is not None and container.due <= self._api.seconds:
                self._run(pod, container)

    def schedule(self, pod: Body) -> None:
        """Bind a pod to the first machine with its resources and the fewest siblings, or mark it as unschedulable."""
        gpus, millis = _get_requests(pod)
        memory = get_amount(pod, "memory")
        siblings = self._count_siblings(pod)
        for machine in sorted(self.machines.values(), key=lambda machine: siblings[machine.name]):
            free_gpus = self.list_free_gpus(machine)
            if self._admits(machine, pod) and gpus <= len(free_gpus) and self.has_capacity(machine, millis, memory):
                due = self._api.seconds + START_SECONDS
                self._bind(pod, Container(machine, free_gpus[:gpus], millis, due, memory_bytes=memory))
                return
        unschedulable = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
        self._api.update(pod, {"status": {"phase": "Pending", "conditions": [unschedulable]}})
        if "priorityClassName" in pod["spec"]:
            self._preempt_other_workloads(pod)

    def has_capacity(self, machine: Machine, millis: int, memory_bytes: int) -> bool:
        allocatable = self._api.objects["Node", "", machine.name]["status"]["allocatable"]
        for container in self._list_containers(machine):
            millis += container.millis
            memory_bytes += container.memory_bytes
        return millis <= parse_quantity(allocatable["cpu"], per=1000) and memory_bytes <= parse_quantity(
            allocatable["memory"]
        )

    def _count_siblings(self, pod: Body) -> Counter[str]:
        """Count by node the pods from which anti-affinity or a spread constraint keeps a pod away."""
        siblings: Counter[str] = Counter()
        for other in self._api.list_objects("Pod", pod["metadata"]["namespace"]):
            home = self.machines.get(other["spec"].get("nodeName"))
            if home is None:
                continue
            for key in _list_repelling_keys(pod, other):
                siblings.update(self._list_nodes_in_domain(home, key))
        return siblings

    def _list_nodes_in_domain(self, home: Machine, key: str) -> list[str]:
        if key == "kubernetes.io/hostname":
            return [home.name]
        if key not in home.labels:
            return []
        return [name for name, machine in self.machines.items() if machine.labels.get(key) == home.labels[key]]

    def _admits(self, machine: Machine, pod: Body) -> bool:
        taints = {taint["key"] for taint in self._api.objects["Node", "", machine.name]["spec"].get("taints", ())}
        tolerated = {toleration.get("key") for toleration in pod["spec"].get("tolerations", ())}
        return _selects(pod, machine) and not machine.is_cordoned and taints <= tolerated

    def _preempt_other_workloads(self, pod: Body) -> None:
        """Remove the pods of other workloads, which have no priority, if that frees the GPUs for a pod."""
        for machine in self.machines.values():
            if machine.is_cordoned or not _selects(pod, machine):
                continue
            missing = count_gpus(pod) - len(self.list_free_gpus(machine))
            others = self._api.list_objects("Pod", "batch")
            victims = [other for other in others if other["spec"].get("nodeName") == machine.name]
            if 0 < missing <= len(victims):
                for victim in victims[:missing]:
                    self.remove_pod(victim)
                return

    def _list_containers(self, machine: Machine) -> list[Container]:
        return [container for container in self.containers.values() if container.machine is machine]

    def _bind(self, pod: Body, container: Container) -> None:
        uid = pod["metadata"]["uid"]
        self.containers[uid] = container
        status = {"phase": "Pending", "podIP": uid, "conditions": [self._build_condition("PodScheduled", "True")]}
        self._api.update(pod, {"spec": {"nodeName": container.machine.name}, "status": status})

    def _terminate(self, pod: Body, container: Container | None) -> None:
        age = self._api.now - datetime.fromisoformat(pod["metadata"]["deletionTimestamp"])
        if container is None or age.total_seconds() >= _TERMINATION_SECONDS:
            self.remove_pod(pod)

    def _run(self, pod: Body, container: Container) -> None:
        if "labels" not in pod["metadata"]:  # another workload
            return
        if pod["status"]["phase"] == "Pending" and not self._initialize(pod, container):
            return
        failure = _find_failure(pod, container)
        container.has_image |= not (self.is_registry_down or MISTYPED_IMAGE in get_image(pod))
        if not container.has_image:
            self._wait(pod, container, "ImagePullBackOff")
        elif failure is Failure.CREATE and pod["status"]["phase"] == "Pending":
            self._wait(pod, container, "CreateContainerError")
        elif is_profiler(pod):
            self._profile(pod, container, failure)
        elif is_preflight_pod(pod) and failure is not Failure.HOOK:
            self._api.update(pod, {"status": SUCCEEDED})
            del self.containers[pod["metadata"]["uid"]]
        elif failure is Failure.HANG:
            self._hang(pod, container)
        elif failure is not None:
            self._crash(pod, container, _EXITS.get(failure, _EXITS[Failure.HOOK]))
        elif get_amount(pod, "memory", "limits") < _MIN_SERVING_BYTES:
            self._crash(pod, container, _OOM_KILLED)
        elif not self._has_ready_shards(pod):
            self._set_running(pod, container, is_ready=False)
        else:
            self._set_running(pod, container, is_ready=True)

    def _initialize(self, pod: Body, container: Container) -> bool:
        """Mount a pod's Secrets and run its init containers. Return whether that has succeeded."""
        metadata = pod["metadata"]
        volumes = pod["spec"]["volumes"]
        if any(volume.get("secret", {}).get("secretName") == MISSING_SECRET for volume in volumes):
            message = f'MountVolume.SetUp failed for volume "api-keys" : secret "{MISSING_SECRET}" not found'
            event = {"kind": "Event", "type": "Warning", "reason": "FailedMount", "message": message}
            self._api.store(event | {"metadata": metadata, "involvedObject": metadata})
            self._back_off(container)
            return False
        config_map = self._api.objects.get(("ConfigMap", metadata["namespace"], volumes[0]["configMap"]["name"]))
        for fetch in pod["spec"].get("initContainers", ()):
            if (status := _find_fetch_error(fetch, config_map)) is not None:
                self._api.update(pod, {"status": {"initContainerStatuses": [{"name": fetch["name"], **status}]}})
                self._back_off(container)
                return False
        return True

    def _set_running(self, pod: Body, container: Container, *, is_ready: bool) -> None:
        running = {"name": "runtime", "started": True, "restartCount": container.failures, "state": {"running": {}}}
        status: Body = {"phase": "Running", "containerStatuses": [running]}
        if is_available(pod) != is_ready:
            status["conditions"] = self._replace_ready(pod, str(is_ready))
        if not status.items() <= pod["status"].items():
            self._api.update(pod, {"status": status})

    def _hang(self, pod: Body, container: Container) -> None:
        container.failures = max(container.failures, 2)
        self._set_running(pod, container, is_ready=False)

    def _wait(self, pod: Body, container: Container, reason: str) -> None:
        waiting = {"name": "runtime", "state": {"waiting": {"reason": reason}}}
        self._api.update(pod, {"status": {"containerStatuses": [waiting]}})
        self._back_off(container)

    def _back_off(self, container: Container) -> None:
        container.due = self._api.seconds + min(300.0, RESTART_SECONDS * 2 ** min(container.failures, 5))
        container.failures += 1

    def _has_ready_shards(self, pod: Body) -> bool:
        """Return False for a head whose replica has a member that no ready pod runs."""
        if pod["metadata"]["labels"].get(labels.ROLE) != labels.HEAD:
            return True
        namespace = pod["metadata"]["namespace"]
        ensemble = self._api.objects["InferenceEnsemble", namespace, namespace]
        shards = [other for other in self._api.list_objects("Pod", namespace) if get_pod_set(other) == get_pod_set(pod)]
        members = set()
        for shard in (pod, *filter(is_available, shards)):
            members.update(member for _, member, _ in labels.parse_cells(shard["metadata"]["annotations"]))
        return len(members) == len(ensemble["spec"]["members"])

    def _build_condition(self, kind: str, status: str) -> Body:
        return {"type": kind, "status": status, "lastTransitionTime": self._api.now.isoformat()}

    def _replace_ready(self, pod: Body, status: str) -> list[Body]:
        """Return a pod's conditions with a new Ready condition."""
        others = [condition for condition in pod["status"]["conditions"] if condition["type"] != "Ready"]
        return [*others, self._build_condition("Ready", status)]

    def _crash(self, pod: Body, container: Container, ended: Body) -> None:
        waiting = {
            "name": "runtime",
            "restartCount": container.failures,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": ended},
        }
        status: Body = {"phase": "Running", "containerStatuses": [waiting]}
        if is_available(pod):
            status["conditions"] = self._replace_ready(pod, "False")
        self._api.update(pod, {"status": status})
        self._back_off(container)

    def _profile(self, pod: Body, container: Container, failure: Failure | None) -> None:
        config_map = self._api.objects["ConfigMap", *get_key(pod)[1:]]
        request = json.loads(config_map["data"]["request.json"])
        model = self.models[request["members"][0]["model"]["sha256"]]
        gpu = container.machine.gpu if container.gpus else None
        if failure is not None:
            ended = _EXITS.get(failure, _EXITS[Failure.HOOK])
        elif gpu is None and 0 < get_amount(pod, "memory", "limits") < model.memory_mib * 2**20:
            ended = _OOM_KILLED
        elif gpu is not None and model.memory_mib > gpu.memory_mib:
            ended = {"exitCode": _OUT_OF_MEMORY, "message": "out of memory"}
        else:
            record = {
                "digest": model.digest,
                "deviceType": request["devices"][0]["type"],
                "precision": "FP32",
                "batchSize": BATCH_SIZE,
                "seconds": BATCH_SIZE / (gpu.rate if gpu else container.machine.core_rate),
                "memoryBytes": model.memory_mib * 2**20,
            }
            if request.get("folds") and self.reports_fusion_costs:
                record["architecture"] = model.digest[:16]  # the runtime reports this if no copies can be fused
            ended = {"exitCode": 0, "message": pack([record])}
        phase = "Failed" if ended["exitCode"] else "Succeeded"
        exited = {"name": "runtime", "state": {"terminated": ended}}
        self._api.update(pod, {"status": {"phase": phase, "containerStatuses": [exited]}})
        del self.containers[pod["metadata"]["uid"]]
