"""The admission webhook for `pods/eviction`. `controller.evictions` has its rules.

The chart creates a Service and a ValidatingWebhookConfiguration of the same name. Only the leader knows which
replacements are starting, so it labels its pod for that Service, and writes its certificate into the configuration.
The key is never stored in the cluster. The URL has a random path, because a request makes a replica move, and any pod
can reach the port.

The API server ignores a webhook that fails, so no error here blocks an eviction or stops the operator.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import secrets
import ssl
import tempfile
from datetime import UTC, datetime, timedelta
from http import HTTPStatus

from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from ensemble_operator.controller.kube.client import Body, KubeClient, KubeError
from ensemble_operator.controller.kube.resources import PODS, WEBHOOKS
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.settings import Settings
from ensemble_operator.manifests import labels

logger = logging.getLogger(__name__)

_LEADER = f"{labels.GROUP}/leader"
_CHECK_SECONDS = 15.0
"""The interval at which the registration is repaired. A deployment tool may replace the configuration."""
_CERTIFICATE_LIFETIME = timedelta(days=3650)
_CLOCK_SKEW = timedelta(days=1)
_POD_MESSAGE = "the pod serves until its replacement is ready on another node; retry"
_OPERATOR_MESSAGE = "the operator first moves the replicas of ensembles off its node; retry"


class EvictionWebhook:
    """Serves and registers the webhook. It does nothing unless `Settings.eviction_webhook` names one."""

    def __init__(self, kube: KubeClient, settings: Settings, pod_name: str) -> None:
        """Take the name of the operator's own pod, which is in the namespace of the Service."""
        self._kube = kube
        self._namespace, _, self._name = settings.eviction_webhook.partition("/")
        self._port = settings.webhook_port
        self._pod_name = pod_name
        self._node = ""
        """The node of that pod, once it has been read."""

    async def leave_service(self) -> None:
        """Remove the label that the pod still has if its previous container was the leader."""
        if not self._name:
            return
        try:
            await self._label_own_pod(None)
        except KubeError as error:
            logger.warning("cannot leave the Service of the eviction webhook: %s", error)

    async def run(self, reconciler: Reconciler) -> None:
        """Serve as the leader until cancelled."""
        if not self._name:
            await asyncio.Event().wait()

        async def review(request: web.Request) -> web.Response:
            admission = (await request.json())["request"]
            return web.json_response(_build_review(admission["uid"], self._find_objection(admission, reconciler)))

        path = f"/evictions/{secrets.token_hex(16)}"
        tls, certificate = _create_tls_context(f"{self._name}.{self._namespace}.svc")
        app = web.Application()
        app.add_routes([web.post(path, review)])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
        await runner.setup()
        try:
            # With port 0, IPv4 and IPv6 would get different ports.
            await web.TCPSite(runner, None if self._port else "127.0.0.1", self._port, ssl_context=tls).start()
            logger.info("serving the eviction webhook", extra={"webhookPort": runner.addresses[0][1]})
            await self._stay_registered(path, base64.b64encode(certificate).decode())
        finally:
            await runner.cleanup()

    def _find_objection(self, admission: Body, reconciler: Reconciler) -> str | None:
        """Return the reason why an eviction must wait, or None."""
        delete_options = admission["object"].get("deleteOptions") or {}
        if admission.get("dryRun") or delete_options.get("dryRun"):
            return None
        namespace = admission["namespace"]
        name = admission["name"]
        if (namespace, name) == (self._namespace, self._pod_name):
            return _OPERATOR_MESSAGE if reconciler.should_hold_own_eviction(self._node) else None
        return _POD_MESSAGE if reconciler.should_hold_eviction(namespace, name) else None

    async def _stay_registered(self, path: str, ca_bundle: str) -> None:
        while True:
            try:
                await self._register(path, ca_bundle)
                await self._label_own_pod("true")
            except KubeError as error:
                logger.warning("cannot register the eviction webhook, so evictions may leave a gap: %s", error)
            await asyncio.sleep(_CHECK_SECONDS)

    async def _register(self, path: str, ca_bundle: str) -> None:
        configuration = await self._kube.find_by_name(WEBHOOKS, "", self._name)
        if configuration is None:
            raise KubeError(f"{WEBHOOKS.kind} {self._name} does not exist", HTTPStatus.NOT_FOUND)
        webhook = configuration["webhooks"][0]
        present = webhook["clientConfig"]
        if present.get("caBundle") == ca_bundle and present.get("service", {}).get("path") == path:
            return
        owned = {"name": webhook["name"], "clientConfig": {"caBundle": ca_bundle, "service": {"path": path}}}
        await self._kube.apply(WEBHOOKS.build_object({"name": self._name}, webhooks=[owned]))

    async def _label_own_pod(self, value: str | None) -> None:
        pod = await self._kube.find_by_name(PODS, self._namespace, self._pod_name)
        if pod is None:  # the operator runs outside the cluster
            return
        self._node = pod["spec"].get("nodeName", "")
        metadata = pod["metadata"]
        if metadata.get("labels", {}).get(_LEADER) != value:
            fields = {"metadata": {"labels": {_LEADER: value}}}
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
