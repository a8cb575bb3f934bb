"""The admission webhook for `pods/eviction`. `controller.evictions` has its rules.

The chart creates a Service and a ValidatingWebhookConfiguration of the same name. Only the leader knows which
replacements are starting, so it labels its pod for that Service, and writes its certificate into the configuration.
The key is never stored in the cluster. The URL has a random path, because a request makes a replica move, and any pod
can reach the port.

The API server ignores a webhook that fails, so no error here blocks an eviction or stops the operator. Nothing else
would show such a failure either, so the leader keeps checking the whole path with a dry run.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import secrets
import ssl
import tempfile
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from http import HTTPStatus
from typing import Literal

from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from ensemble_operator.controller.kube.client import Body, KubeClient, KubeError
from ensemble_operator.controller.kube.resources import PODS, WEBHOOKS
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.settings import Settings
from ensemble_operator.manifests import labels

logger = logging.getLogger(__name__)

_LEADER = f"{labels.GROUP}/leader"
_STATE = f"{labels.GROUP}/eviction-webhook"
"""Annotation of the leader's pod: `_READY`, or the fault with its cause and remedy."""
_READY = "Ready"
_CHECK_SECONDS = 15.0
"""The interval at which the registration is repaired and checked. A deployment tool may replace the configuration."""
_PROBE_DELAYS = (0.0, 1.0, 1.0, 2.0)
"""The seconds before each dry run of a check. A new certificate and a new endpoint take a moment to propagate."""
_CERTIFICATE_LIFETIME = timedelta(days=3650)
_CLOCK_SKEW = timedelta(days=1)
_POD_MESSAGE = "the pod serves until its replacement is ready on another node; retry"
_OPERATOR_MESSAGE = "the operator first moves the replicas of ensembles that are being evicted; retry"


class WebhookFault(StrEnum):
    """Why the webhook gets no requests. The values are labels of a metric."""

    CANNOT_LISTEN = "CannotListen"
    NOT_REGISTERED = "NotRegistered"
    UNREACHABLE = "Unreachable"


class EvictionWebhook:
    """Serves, registers and checks the webhook. It does nothing unless `Settings.eviction_webhook` names one."""

    def __init__(self, kube: KubeClient, settings: Settings, metrics: Metrics, pod_name: str) -> None:
        """Take the name of the operator's own pod, which is in the namespace of the Service."""
        self._kube = kube
        self._metrics = metrics
        self._namespace, _, self._name = settings.eviction_webhook.partition("/")
        self._port = settings.webhook_port
        self._pod_name = pod_name
        self._node = ""
        """The node of that pod, once it has been read."""
        self._probe_name = f"{self._name}-probe-{secrets.token_hex(4)}"
        """The name in the dry runs. No pod has it, since the API server calls webhooks before it looks for the pod."""
        self._was_probed = False
        self._state = ""

    async def leave_service(self) -> None:
        """Remove the label and the state that the pod still has if its previous container was the leader."""
        if not self._name:
            return
        try:
            await self._mark_own_pod("labels", _LEADER, None)
            await self._mark_own_pod("annotations", _STATE, None)
        except KubeError as error:
            logger.warning("cannot leave the Service of the eviction webhook: %s", error)

    async def run(self, reconciler: Reconciler, managed_namespace: str) -> None:
        """Serve as the leader until cancelled. The dry runs go to a namespace in which the operator may evict."""
        if not self._name:
            await asyncio.Event().wait()

        async def review(request: web.Request) -> web.Response:
            admission = (await request.json())["request"]
            return web.json_response(_build_review(admission["uid"], self._find_objection(admission, reconciler)))

        path = f"/evictions/{secrets.token_hex(16)}"
        app = web.Application()
        app.add_routes([web.post(path, review)])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
        await runner.setup()
        try:
            ca_bundle = await self._listen(runner)
            while True:
                await self._check(path, ca_bundle, managed_namespace)
                await asyncio.sleep(_CHECK_SECONDS)
        finally:
            await runner.cleanup()

    async def _listen(self, runner: web.AppRunner) -> str:
        """Open the port as soon as that is possible, and return the CA bundle for it."""
        while True:
            try:
                tls, certificate = _create_tls_context(f"{self._name}.{self._namespace}.svc")
                # With port 0, IPv4 and IPv6 would get different ports.
                await web.TCPSite(runner, None if self._port else "127.0.0.1", self._port, ssl_context=tls).start()
            except OSError as error:
                for site in runner.sites:  # the runner also keeps one that has failed to start
                    await site.stop()
                cause = f"cannot listen on port {self._port} ({error.strerror})"
                await self._report(WebhookFault.CANNOT_LISTEN, f"{cause}; set the Helm value ports.webhook to another")
                await asyncio.sleep(_CHECK_SECONDS)
            else:
                logger.info("serving the eviction webhook", extra={"webhookPort": runner.addresses[0][1]})
                return base64.b64encode(certificate).decode()

    def _find_objection(self, admission: Body, reconciler: Reconciler) -> str | None:
        """Return the reason why an eviction must wait, or None."""
        namespace = admission["namespace"]
        name = admission["name"]
        self._was_probed |= name == self._probe_name
        delete_options = admission["object"].get("deleteOptions") or {}
        if admission.get("dryRun") or delete_options.get("dryRun"):
            return None
        if (namespace, name) == (self._namespace, self._pod_name):
            return _OPERATOR_MESSAGE if reconciler.should_hold_own_eviction(self._node) else None
        return _POD_MESSAGE if reconciler.should_hold_eviction(namespace, name) else None

    async def _check(self, path: str, ca_bundle: str, namespace: str) -> None:
        """Repair the registration, and report whether the API server calls the webhook."""
        try:
            await self._register(path, ca_bundle)
            await self._mark_own_pod("labels", _LEADER, "true")
        except KubeError as error:
            await self._report(WebhookFault.NOT_REGISTERED, f"{error}; upgrade the Helm release, and check its RBAC")
            return
        problem = await self._probe(namespace)
        await self._report(None if problem is None else WebhookFault.UNREACHABLE, problem)

    async def _register(self, path: str, ca_bundle: str) -> None:
        configuration = await self._kube.find_by_name(WEBHOOKS, "", self._name)
        if configuration is None or not configuration.get("webhooks"):
            raise KubeError(f"{WEBHOOKS.kind} {self._name} is missing or empty", HTTPStatus.NOT_FOUND)
        webhook = configuration["webhooks"][0]
        present = webhook["clientConfig"]
        if present.get("caBundle") == ca_bundle and present.get("service", {}).get("path") == path:
            return
        owned = {"name": webhook["name"], "clientConfig": {"caBundle": ca_bundle, "service": {"path": path}}}
        await self._kube.apply(WEBHOOKS.build_object({"name": self._name}, webhooks=[owned]))

    async def _probe(self, namespace: str) -> str | None:
        """Request an eviction in a dry run. Return None if the API server passes it on, and otherwise the problem."""
        problem = (
            f"the API server does not reach port {self._port} of the operator's pod; open it in firewalls and "
            "NetworkPolicies, or set the Helm value ports.webhook to an open one"
        )
        self._was_probed = False
        for delay in _PROBE_DELAYS:
            await asyncio.sleep(delay)
            try:
                await self._kube.evict(namespace, self._probe_name, self._probe_name, dry_run=True)
            except KubeError as error:  # another webhook may reject what this one has received
                problem = f"the dry run that checks the webhook fails: {error}"
            if self._was_probed:
                return None
        return problem

    async def _report(self, fault: WebhookFault | None, problem: str | None) -> None:
        """Publish the result of a check in the metric, in the log if it is new, and on the pod for `helm test`."""
        for reason in WebhookFault:
            self._metrics.webhook_failing.labels(reason).set(reason is fault)
        state = _READY if fault is None else f"{fault}: {problem}"
        if state != self._state:
            self._state = state
            if fault is None:
                logger.info("the API server reaches the eviction webhook")
            else:
                logger.warning("the eviction webhook does not work, so a drain may leave a gap: %s", state)
        with suppress(KubeError):  # the next check retries
            await self._mark_own_pod("annotations", _STATE, state)

    async def _mark_own_pod(self, field: Literal["labels", "annotations"], key: str, value: str | None) -> None:
        pod = await self._kube.find_by_name(PODS, self._namespace, self._pod_name)
        if pod is None:  # the operator runs outside the cluster
            return
        self._node = pod["spec"].get("nodeName", "")
        metadata = pod["metadata"]
        if metadata.get(field, {}).get(key) != value:
            fields = {"metadata": {field: {key: value}}}
            await self._kube.patch(PODS, self._namespace, self._pod_name, metadata["uid"], fields)


def _build_review(uid: str, objection: str | None) -> Body:
    """Build the response. kubectl retries only after status 429, which a PodDisruptionBudget also causes."""
    response: Body = {"uid": uid, "allowed": objection is None}
    if objection is not None:
        response["status"] = {"code": HTTPStatus.TOO_MANY_REQUESTS, "reason": "TooManyRequests", "message": objection}
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}


def _create_tls_context(host: str) -> tuple[ssl.SSLContext, bytes]:
    """Return a server's context with a new key, and its self-signed certificate in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, labels.MANAGER)])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - _CLOCK_SKEW,
        not_valid_after=now + _CERTIFICATE_LIFETIME,
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    pem = serialization.Encoding.PEM
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(pem)
    private_key = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    with tempfile.NamedTemporaryFile(buffering=0) as file:  # `ssl` reads a key only from a file
        file.write(private_key + certificate)
        context.load_cert_chain(file.name)
    return context, certificate
