"""Traefik, KEDA and Prometheus as processes beside a control plane. They listen only on loopback."""

from __future__ import annotations

import json
import os
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from support.testbed import binaries
from support.testbed.certificates import certificate
from support.testbed.controlplane import ControlPlane
from support.testbed.processes import Program, free_ports

GATEWAY_API = "sigs.k8s.io/gateway-api@v1.5.1"


def provide_gateway_api() -> Path:
    """Return a folder with the CRDs of the Gateway API's standard channel."""
    return _provide_crds(GATEWAY_API, "config/crd/standard")


def provide_keda() -> tuple[Path, Path]:
    """Return KEDA's operator, and a folder with its CRDs."""
    program = binaries.provide(["keda"], print)["keda"]
    return program, _provide_crds("@".join(binaries.MODULE_PROGRAMS["keda"][:2]), "config/crd/bases")


def _provide_crds(module: str, folder: str) -> Path:
    cached = binaries.locate_cache() / "crds" / module.replace("/", "_")
    if not cached.exists():
        partial = cached.with_name(f"{cached.name}.{os.getpid()}")
        partial.mkdir(parents=True)
        for file in (binaries.download_module(module) / folder).glob("*.yaml"):
            text = file.read_text()
            if "\nkind: CustomResourceDefinition\n" in text:
                (partial / file.name).write_text(text)
        partial.rename(cached)
    return cached


@contextmanager
def _run(program: Program) -> Iterator[Program]:
    program.start()
    try:
        yield program
    except BaseException:
        print(f"--- the log of {program.name}:\n{program.tail()}")
        raise
    finally:
        program.kill()


@contextmanager
def run_traefik(program: Path, plane: ControlPlane, namespace: str) -> Iterator[int]:
    """Serve a Gateway named `public` in a namespace, and yield its port on 127.0.0.1."""
    plane.install_crds(provide_gateway_api())
    (port,) = free_ports(1)
    gateway_class = {"controllerName": "traefik.io/gateway-controller"}
    gateway = {"gatewayClassName": "traefik", "listeners": [{"name": "web", "protocol": "HTTP", "port": port}]}
    for kind, name, spec in (("GatewayClass", "traefik", gateway_class), ("Gateway", "public", gateway)):
        metadata = {"name": name, "namespace": namespace}
        body = {"apiVersion": "gateway.networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}
        plane.admin.apply(body)

    command = [
        program,
        f"--entrypoints.web.address=127.0.0.1:{port}",
        f"--providers.kubernetesgateway.namespaces={namespace}",
        "--providers.providersthrottleduration=100ms",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
    ]
    environment = {"PATH": os.environ["PATH"], "KUBECONFIG": str(plane.kubeconfig())}
    with _run(Program("traefik", command, plane.folder / "traefik.log", environment)):
        yield port


@contextmanager
def run_keda(plane: ControlPlane, namespace: str) -> Iterator[None]:
    """Run KEDA's operator for a namespace. Its metrics adapter is needed only above one replica, and does not run."""
    program, crds = provide_keda()
    plane.install_crds(crds)
    certificates = plane.folder / "keda"
    own, _ = certificate(certificates, "keda")
    shutil.copy(own, certificates / "ca.crt")
    command = [
        program,
        f"--cert-dir={certificates}",
        "--enable-prometheus-metrics=false",
        "--health-probe-bind-address=0",
        "--metrics-service-bind-address=127.0.0.1:0",
    ]
    environment = dict.fromkeys(("WATCH_NAMESPACE", "POD_NAMESPACE", "KEDA_CLUSTER_OBJECT_NAMESPACE"), namespace)
    environment |= {"PATH": os.environ["PATH"], "KUBECONFIG": str(plane.kubeconfig())}
    with _run(Program("keda", command, plane.folder / "keda.log", environment)):
        yield


@dataclass(frozen=True)
class Prometheus:
    """A client of Prometheus' HTTP API."""

    port: int

    def get(self, path: str, **parameters: object) -> Any:
        url = f"http://127.0.0.1:{self.port}/api/v1/{path}?{urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as response:
            return json.load(response)["data"]

    def query(self, expression: str, by: str = "ensemble", **parameters: object) -> dict[str, float]:
        """Return the values of an instant query, by one label."""
        series = self.get("query", query=expression, **parameters)["result"]
        return {one["metric"].get(by, ""): float(one["value"][1]) for one in series}

    def is_ready(self) -> bool:
        try:
            return bool(self.query("up"))
        except OSError:
            return False


@contextmanager
def run_prometheus(program: Path, folder: Path, target_port: int, rules: dict[str, Any]) -> Iterator[Prometheus]:
    """Scrape a port of 127.0.0.1 and evaluate rules, both every second."""
    job = {"job_name": "operator", "honor_labels": True, "static_configs": [{"targets": [f"127.0.0.1:{target_port}"]}]}
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["rules.json"],
        "scrape_configs": [job],
    }
    (folder / "rules.json").write_text(json.dumps(rules))
    (folder / "prometheus.json").write_text(json.dumps(config))
    client = Prometheus(*free_ports(1))
    command = [
        program,
        f"--config.file={folder / 'prometheus.json'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{client.port}",
    ]
    with _run(Program("prometheus", command, folder / "prometheus.log")) as running:
        running.wait_until(client.is_ready, "the first scrape")
        yield client
