"""Kubernetes API client of the CLI; it uses the user's own credentials."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from kubernetes import config
from kubernetes.client import ApiClient, Configuration
from kubernetes.client.exceptions import ApiException
from urllib3.exceptions import HTTPError

from ensemble_operator.api.status import COMMAND_ANNOTATION, PROMOTE, UNDECIDED_PHASES, RolloutPhase
from ensemblectl.errors import ClusterConfigError, ServerRefusedError, ServerUnreachableError

KubeObject = Mapping[str, Any]

_API_PREFIX = "/apis/ensembles.dev/v1alpha1"
_PAGE_SIZE = 500
_TIMEOUT_SECONDS = 20.0


@dataclass(frozen=True)
class Cluster:
    """A cluster connection and its default namespace."""

    client: ApiClient
    namespace: str

    def ensembles(self, name: str | None = None) -> list[KubeObject]:
        """List the ensembles of the namespace, or only the named one.

        Raises:
            EnsembleError: The ensemble does not exist, or the API request failed.
        """
        return self._list(self._ensembles) if name is None else [self._request("GET", f"{self._ensembles}/{name}")]

    def all_ensembles(self) -> list[KubeObject]:
        """List the ensembles of all namespaces."""
        return self._list(f"{_API_PREFIX}/inferenceensembles")

    def restart(self, name: str) -> None:
        """Trigger a rollout of an ensemble by setting `spec.restartedAt`.

        Raises:
            EnsembleError: The ensemble does not exist, or the API request failed.
        """
        spec = {"restartedAt": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")}
        self._request("PATCH", f"{self._ensembles}/{name}", {"fieldManager": "ensemblectl-restart"}, {"spec": spec})

    def decide_rollout(self, name: str, command: str) -> str:
        """Promote or abort the rollout that an ensemble's status shows, and return the version concerned.

        Raises:
            EnsembleError: No rollout can be decided this way, or the API request failed.
        """
        (body,) = self.ensembles(name)
        status = get_status(body)
        rollout = status.get("rollout") or {}
        if status.get("observedGeneration") != body["metadata"]["generation"]:
            raise ServerRefusedError(f"the operator has not observed the current spec of '{name}' yet; try again")
        phase, extra = rollout.get("phase"), RolloutPhase.ROLLED_BACK if command == PROMOTE else RolloutPhase.REPLACING
        if "id" not in rollout or phase not in (*UNDECIDED_PHASES, extra):
            found = f"its last rollout is in phase {phase}" if phase else "it has no rollout"
            raise ServerRefusedError(f"cannot {command} '{name}': {found}; change the spec to serve another version")
        patch = {"metadata": {"annotations": {COMMAND_ANNOTATION: f"{command}:{rollout['id']}"}}}
        self._request("PATCH", f"{self._ensembles}/{name}", {"fieldManager": "ensemblectl-rollout"}, patch)
        return str(rollout.get("candidate") or rollout["version"])

    def profiles(self) -> list[KubeObject]:
        """List the ModelProfiles of the namespace."""
        return self._list(f"{_API_PREFIX}/namespaces/{self.namespace}/modelprofiles")

    def nodes(self) -> list[KubeObject]:
        """List all nodes."""
        return self._list("/api/v1/nodes")

    def pods(self, selector: str = "", *, all_namespaces: bool = False) -> list[KubeObject]:
        """List the pods that match a label selector, in the namespace or in all namespaces."""
        scope = "" if all_namespaces else f"/namespaces/{self.namespace}"
        return self._list(f"/api/v1{scope}/pods", selector)

    def pod(self, name: str) -> KubeObject:
        """Return a pod, or an empty mapping if it does not exist."""
        return dict(self._request("GET", f"{self._pods}/{name}", optional=True))

    def create_pod(self, pod: KubeObject) -> None:
        self._request("POST", self._pods, body=pod)

    def delete_pod(self, name: str) -> None:
        self._request("DELETE", f"{self._pods}/{name}", optional=True)

    def slices(self) -> list[KubeObject]:
        """List all ResourceSlices; the list is empty if the cluster does not serve that API."""
        return self._list("/apis/resource.k8s.io/v1/resourceslices", optional=True)

    def claims(self) -> list[KubeObject]:
        """List all ResourceClaims; the list is empty if the cluster does not serve that API."""
        return self._list("/apis/resource.k8s.io/v1/resourceclaims", optional=True)

    def device_classes(self) -> list[KubeObject]:
        """List all DeviceClasses; the list is empty if the cluster does not serve that API."""
        return self._list("/apis/resource.k8s.io/v1/deviceclasses", optional=True)

    def ensure_claim_template(self, template: KubeObject) -> None:
        """Create a ResourceClaimTemplate, unless one with its name exists."""
        path = f"/apis/resource.k8s.io/v1/namespaces/{self.namespace}/resourceclaimtemplates"
        if not self._request("GET", f"{path}/{template['metadata']['name']}", optional=True):
            self._request("POST", path, body=template)

    def deployments(self, selector: str) -> list[KubeObject]:
        """List the Deployments of all namespaces that match a label selector."""
        return self._list("/apis/apps/v1/deployments", selector)

    def operator_leases(self) -> list[KubeObject]:
        """Return the Leases of the operators that cover the namespace, or none if the user may not read them all."""
        root = "/apis/coordination.k8s.io/v1"
        paths = {"ensemble-operator-cluster": root, "ensemble-operator": f"{root}/namespaces/{self.namespace}"}
        leases = []
        try:
            for name, path in paths.items():
                leases += self._request("GET", f"{path}/leases", {"fieldSelector": f"metadata.name={name}"})["items"]
        except ServerRefusedError:
            return []
        return leases

    def job(self, name: str) -> KubeObject:
        """Return a Job, or an empty mapping if it does not exist."""
        return dict(self._request("GET", f"{self._jobs}/{name}", optional=True))

    def create_job(self, job: KubeObject) -> KubeObject:
        return dict(self._request("POST", self._jobs, body=job))

    def delete_job(self, job: KubeObject) -> None:
        """Delete a Job and its pods, unless it has been recreated."""
        options = {"propagationPolicy": "Background", "preconditions": {"uid": job["metadata"]["uid"]}}
        self._request("DELETE", f"{self._jobs}/{job['metadata']['name']}", body=options, optional=True)

    def warnings(self, uid: str) -> list[str]:
        """Return the messages of an object's warning Events."""
        query = {"fieldSelector": f"involvedObject.uid={uid},type=Warning", "limit": "10"}
        events = self._request("GET", f"/api/v1/namespaces/{self.namespace}/events", query)["items"]
        return [event["message"] for event in events]

    def log(self, pod: str, container: str, lines: int) -> str:
        """Return the last lines of a container's log."""
        query = {"container": container, "tailLines": str(lines)}
        return str(self._request("GET", f"/api/v1/namespaces/{self.namespace}/pods/{pod}/log", query, is_text=True))

    @property
    def _ensembles(self) -> str:
        return f"{_API_PREFIX}/namespaces/{self.namespace}/inferenceensembles"

    @property
    def _pods(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}/pods"

    @property
    def _jobs(self) -> str:
        return f"/apis/batch/v1/namespaces/{self.namespace}/jobs"

    def _list(self, path: str, selector: str = "", *, optional: bool = False) -> list[KubeObject]:
        query = {"limit": str(_PAGE_SIZE)} | ({"labelSelector": selector} if selector else {})
        items: list[KubeObject] = []
        while True:
            page = self._request("GET", path, query, optional=optional)
            items += page.get("items") or ()
            if not (token := (page.get("metadata") or {}).get("continue")):
                return items
            query["continue"] = token

    def _request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: KubeObject | None = None,
        *,
        optional: bool = False,
        is_text: bool = False,
    ) -> Any:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = self.client.param_serialize(
            method,
            path,
            query_params=list((query or {}).items()),
            header_params={"Accept": "application/json"} | ({} if body is None else {"Content-Type": content_type}),
            body=body,
            auth_settings=["BearerToken"],
        )
        try:
            response = self.client.call_api(*request, _request_timeout=_TIMEOUT_SECONDS)
            content = response.read()
        except (HTTPError, ApiException, OSError) as error:
            host, cause = self.client.configuration.host, getattr(error, "reason", None) or error
            raise ServerUnreachableError(f"cannot reach the Kubernetes API at {host}: {cause}") from error
        if response.status == 404 and optional:
            return {}
        if response.status not in (200, 201, 202):
            raise ServerRefusedError(f"the Kubernetes API returned {response.status}: {_error_message(content)}")
        return content.decode(errors="replace") if is_text else json.loads(content)


def connect(context: str | None, namespace: str | None) -> Cluster:
    """Connect with a kubeconfig context, or with the in-cluster configuration if there is no kubeconfig.

    Args:
        context: Defaults to the current context.
        namespace: Defaults to the context's namespace.

    Raises:
        ClusterConfigError: The context or the kubeconfig does not exist.
    """
    configuration = Configuration()
    try:
        config.load_kube_config(context=context, client_configuration=configuration, persist_config=False)
        contexts, current = config.list_kube_config_contexts()
    except config.ConfigException as error:
        if context is not None:
            raise ClusterConfigError(f"context '{context}': {error}") from error
        try:
            config.load_incluster_config(client_configuration=configuration)
        except config.ConfigException:
            raise ClusterConfigError(f"no usable kubeconfig: {error}; set KUBECONFIG or pass --context") from error
        return Cluster(ApiClient(configuration), namespace or "default")
    chosen = next((c for c in contexts if c["name"] == context), current)
    configuration.retries = False
    return Cluster(ApiClient(configuration), namespace or chosen["context"].get("namespace") or "default")


def get_status(body: KubeObject) -> Mapping[str, Any]:
    """Return an object's status, which is empty until a controller has written it."""
    return body.get("status") or {}


def _error_message(content: bytes) -> str:
    try:
        return str(json.loads(content)["message"])
    except (ValueError, KeyError, TypeError):
        return content[:200].decode(errors="replace")


def is_stale(body: KubeObject) -> bool:
    """Return whether the status is missing or describes an older generation."""
    return bool(get_status(body).get("observedGeneration") != body["metadata"].get("generation"))
