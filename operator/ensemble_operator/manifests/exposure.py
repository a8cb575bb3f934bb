"""Ports, TLS certificates, API keys and the shard token of an ensemble in a cluster."""

from __future__ import annotations

import secrets

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, make_token_name, mount_secret
from ensemble_operator.manifests.prediction_log import resolve_log_in_pod
from ensemble_runtime.config import ApiKeys, Serving, Tls
from ensemble_runtime.errors import ManifestError

TOKEN_FOLDER = "/etc/ensemble-token"  # noqa: S105  # a path
TOKEN_KEY = "token"  # noqa: S105  # the name of a key
TOKEN_FILE = f"{TOKEN_FOLDER}/{TOKEN_KEY}"


def build_token_secret(owner: Owner) -> Object:
    """Build the Secret with a new token that shards authenticate their head with.

    Every call generates another token. Create the Secret once and never update it: running pods keep the first token.
    """
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": owner.metadata(make_token_name(owner.name), labels.build_common_labels(owner.name)),
        "type": "Opaque",
        "immutable": True,
        "stringData": {TOKEN_KEY: secrets.token_urlsafe(32)},
    }


_TLS_FOLDER, _API_KEYS_FOLDER = "/etc/ensemble-tls", "/etc/ensemble-keys"
GRPC_PORT = 8001
"""Triton's default gRPC port."""
_METRICS_PORTS = (8002, 8003, 8004)
"""Candidates for the metrics port, which is separate with TLS, API keys or a web app. The first free one is used."""


def with_default_ports(serving: Serving, *, is_app: bool = False) -> Serving:
    """Fill in the default gRPC and metrics ports where the manifest leaves them unset. A web app has no gRPC."""
    if serving.grpc_port is None and GRPC_PORT not in serving.ports.values() and not is_app:
        serving = serving.model_copy(update={"grpc_port": GRPC_PORT})
    if (serving.tls or serving.api_keys or is_app) and serving.metrics_port is None:
        free = next(port for port in _METRICS_PORTS if port not in serving.ports.values())
        serving = serving.model_copy(update={"metrics_port": free})
    return serving


def configure_head_serving(serving: Serving, *, is_app: bool) -> Serving:
    """Return the serving settings of a head pod, with Secret names replaced by their mount paths.

    Raises:
        ManifestError: TLS or API keys are configured without a Secret, or the prediction log is a local directory.
    """
    tls, keys = serving.tls, serving.api_keys
    if tls is not None:
        _require_secret(tls.secret_name, "tls")
        tls = Tls(certificate_file=f"{_TLS_FOLDER}/tls.crt", key_file=f"{_TLS_FOLDER}/tls.key")
    if keys is not None:
        _require_secret(keys.secret_name, "apiKeys")
        keys = ApiKeys(file=_API_KEYS_FOLDER, max_requests=keys.max_requests)
    log = resolve_log_in_pod(serving.prediction_log)
    serving = with_default_ports(serving, is_app=is_app)
    return serving.model_copy(update={"tls": tls, "api_keys": keys, "prediction_log": log})


def configure_shard_serving(serving: Serving) -> Serving:
    """Return the serving settings of a shard, which has one port and no TLS, API keys or prediction log."""
    closed: dict[str, object] = {"tls": None, "api_keys": None, "allowed_origins": (), "shared_memory": False}
    closed["prediction_log"] = None
    return serving.model_copy(update={**closed, "grpc_port": None, "metrics_port": None, "page_port": None})


def mount_serving_secrets(spec: Object, serving: Serving) -> None:
    """Mount the TLS and API key Secrets in the spec of a head pod."""
    if serving.tls and serving.tls.secret_name:
        mount_secret(spec, "tls", serving.tls.secret_name, _TLS_FOLDER)
    if serving.api_keys and serving.api_keys.secret_name:
        mount_secret(spec, "api-keys", serving.api_keys.secret_name, _API_KEYS_FOLDER)


def _require_secret(secret: str | None, field: str) -> None:
    if secret is None:
        raise ManifestError(f"spec.serving.{field}.secretName: missing; files are for a server outside a cluster")
