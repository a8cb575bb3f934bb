"""The Secrets and ports of the pods and Services of ensembles with TLS and API keys."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.manifests.exposure import with_default_ports
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.manifests.services import build_service
from ensemble_runtime.config import Listen, Serving
from ensemble_runtime.errors import ManifestError
from support.sample_plans import DIGESTS, SETTINGS, UID, children, cpu, gpu, make_ensemble, make_plan_on

CLOSED = {"tls": {"secretName": "cert"}, "apiKeys": {"secretName": "keys", "maxRequests": 8}, "grpcPort": 8002}


def objects(**serving: Any) -> dict[str, list[dict[str, Any]]]:
    """A head on one node and a shard on another, by kind; the head comes first."""
    cells = [("a", "gpu0", "one", 8), ("a", "gpu0", "two", 8), ("b", "cpu0", "three", 8)]
    plan = make_plan_on([gpu("gpu0", "a"), cpu("cpu0", "b")], cells)
    found: dict[str, list[dict[str, Any]]] = {}
    for one in children(make_ensemble(serving=serving), UID, [plan], DIGESTS, SETTINGS):
        found.setdefault(one["kind"], []).append(one)
    return found


def secrets(pod: dict[str, Any]) -> set[str]:
    return {volume["secret"]["secretName"] for volume in pod["spec"]["volumes"] if "secret" in volume}


def ports(pod: dict[str, Any]) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}


def test_only_head_mounts_certificate_and_api_keys() -> None:
    head, shard = objects(**CLOSED)["Pod"]
    assert secrets(head) - secrets(shard) == {"cert", "keys"}
    (container,), folders = head["spec"]["containers"], {"/etc/ensemble-tls", "/etc/ensemble-keys"}
    assert folders <= {mount["mountPath"] for mount in container["volumeMounts"] if mount.get("readOnly")}
    assert {container[f"{name}Probe"]["httpGet"].get("scheme") for name in ("startup", "readiness", "liveness")} == {
        "HTTPS"
    }
    assert "scheme" not in shard["spec"]["containers"][0]["readinessProbe"]["httpGet"]


def test_runtime_config_uses_mount_paths() -> None:
    first, second = (
        json.loads(one["data"]["config.json"]).get("serving", {}) for one in objects(**CLOSED)["ConfigMap"]
    )
    assert first["tls"] == {"certificateFile": "/etc/ensemble-tls/tls.crt", "keyFile": "/etc/ensemble-tls/tls.key"}
    assert first["apiKeys"] == {"file": "/etc/ensemble-keys", "maxRequests": 8}
    assert not second.keys() & {"tls", "apiKeys", "grpcPort", "metricsPort"}


def test_metrics_get_separate_port_with_api_keys() -> None:
    head, shard = objects(**CLOSED)["Pod"]
    assert ports(head) == {"http": 8000, "grpc": 8002, "metrics": 8003} and ports(shard) == {"http": 8000}
    assert head["metadata"]["labels"]["ensembles.dev/metrics-port"] == "8003"
    assert "ensembles.dev/metrics-port" not in shard["metadata"]["labels"]


def test_service_has_client_and_ui_ports_with_app_protocols() -> None:
    for tls, spoken in (({}, "http"), ({"tls": {"secretName": "cert"}}, "https")):
        service = objects(pagePort=80, metricsPort=9000, **tls)["Service"][0]
        assert {port["name"]: (port["port"], port["appProtocol"]) for port in service["spec"]["ports"]} == {
            "http": (8000, spoken),
            "grpc": (8001, "https" if tls else "kubernetes.io/h2c"),
            "page": (80, spoken),
        }


@pytest.mark.parametrize(
    ("serving", "field"),
    [({"tls": {"certificateFile": "a", "keyFile": "b"}}, "tls"), ({"apiKeys": {"file": "a"}}, "apiKeys")],
)
def test_file_paths_are_rejected_in_cluster(serving: dict[str, Any], field: str) -> None:
    with pytest.raises(ManifestError, match=rf"spec\.serving\.{field}\.secretName: missing"):
        objects(**serving)


def test_local_run_keeps_serving_settings() -> None:
    ensemble = make_ensemble(serving={"tls": {"certificateFile": "a", "keyFile": "b"}})
    plan = make_plan_on([gpu("gpu0", "a")], [("a", "gpu0", m, 8) for m in DIGESTS])
    assert build_local_config(ensemble, DIGESTS, plan, Listen()).serving == ensemble.spec.serving


def test_ingress_and_gateway_examples_name_ports_of_the_service() -> None:
    service = build_service(Owner("digits", "default", "uid"), with_default_ports(Serving()))
    ports = {port["name"]: port["port"] for port in service["spec"]["ports"]}
    folder = Path(__file__).parents[4] / "examples" / "kubernetes"

    http, grpc = yaml.safe_load_all((folder / "gateway-api.yaml").read_text())
    for route, name in ((http, "http"), (grpc, "grpc")):
        assert route["spec"]["rules"][0]["backendRefs"] == [{"name": "digits", "port": ports[name]}]
    paths = yaml.safe_load((folder / "ingress.yaml").read_text())["spec"]["rules"][0]["http"]["paths"]
    assert [path["backend"]["service"] for path in paths] == 3 * [{"name": "digits", "port": {"name": "http"}}]


def list_routed_paths(document: dict) -> list[str]:
    """Return the paths of a route. A prefix ends in a slash, because it matches whole segments."""
    (rule,) = document["spec"]["rules"]
    if document["kind"] == "Ingress":
        matches = [(path["path"], path["pathType"]) for path in rule["http"]["paths"]]
    elif document["kind"] == "HTTPRoute":
        matches = [(match["path"]["value"], match["path"]["type"]) for match in rule["matches"]]
    else:
        matches = [(path["value"], "Prefix") for path in rule["paths"]]
    return [path if kind == "Exact" else f"{path}/" for path, kind in matches]


@pytest.mark.parametrize("name", ["ingress", "gateway-api", "canary", "keda-http"])
def test_example_routes_every_protocol_but_not_the_metrics(name: str) -> None:
    file = Path(__file__).parents[4] / "examples" / "kubernetes" / f"{name}.yaml"
    kinds = ("Ingress", "HTTPRoute", "InterceptorRoute")
    (route,) = (document for document in yaml.safe_load_all(file.read_text()) if document["kind"] in kinds)
    routed = list_routed_paths(route)
    prefixes = tuple(path for path in routed if path.endswith("/"))

    def is_routed(path: str) -> bool:
        return path in routed or f"{path}/".startswith(prefixes)

    for path in ("/v2/models/digits/infer", "/v1/models/digits:predict", "/v1/models/digits:explain", "/invocations"):
        assert is_routed(path), path
    assert not is_routed("/metrics")


@pytest.mark.parametrize("serving", [{}, {"modelName": "stable"}], ids=["unset", "set"])
def test_model_name_reaches_the_head_only_if_it_is_set(serving: dict[str, str]) -> None:
    config = json.loads(objects(**serving)["ConfigMap"][0]["data"]["config.json"])

    assert {name: value for name, value in config["serving"].items() if name == "modelName"} == serving
    assert config["name"] == make_ensemble().metadata.name
