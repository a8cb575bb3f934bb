"""Logins that Docker accepts, for uploads and downloads. Scripted registries imitate those of the clouds."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest
from typer.testing import CliRunner

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import EnsembleError, ModelUnavailableError
from ensemble_runtime.util.filesystems import StorageError
from ensemble_runtime.util.registry_logins import ANONYMOUS, Login, find_login
from ensemblectl.cli.main import app
from ensemblectl.cluster.push.destination import warn_if_password_expires
from ensemblectl.cluster.push.files import Bundle, LocalFile
from ensemblectl.cluster.push.registry import Repository
from support.sources import Reply, ScriptedServer, basic, docker_config, scripted_server, sha256, write_classifier

PAIR = "writer:hidden-password"
IDENTITY_TOKEN = "hidden-identity"
AZURE_USER = "00000000-0000-0000-0000-000000000000"
CONTENT = b"weights"
JSON = {"Content-Type": "application/json"}
ECR = "oci://123456789012.dkr.ecr.eu-west-1.amazonaws.com/models"


def reject(status: int, message: str) -> Reply:
    return status, JSON, json.dumps({"errors": [{"code": "DENIED", "message": message}]}).encode()


@dataclass
class Registry:
    """A registry with a token service at /token. It answers a write with a pull token by 403."""

    server: ScriptedServer
    challenge: str
    stored: dict[str, bytes] = field(default_factory=dict)
    overrides: dict[str, Reply] = field(default_factory=dict)
    """Responses for authenticated clients, by method, or by method and path."""
    generation: int = 0
    """Only tokens of the current generation are valid."""
    hides_new_repository: bool = False
    challenges_only_at_root: bool = False

    @property
    def host(self) -> str:
        return self.server.host

    def respond(self, target: str, authorization: str | None) -> Reply:
        request, url = self.server.requests[-1], urlsplit(target)
        if url.path == "/token":
            return self.overrides.get(f"{request.method} /token") or self._issue_token(url.query, authorization)
        if not (authorization or "").startswith(f"Bearer hidden-{self.generation}-"):
            is_silent = self.challenges_only_at_root and url.path != "/v2/"
            return (403, {}, b"") if is_silent else (401, {"WWW-Authenticate": self.challenge}, b"")
        if request.method in self.overrides:
            return self.overrides[request.method]
        name = dict(parse_qsl(url.query)).get("digest") or url.path.rpartition("/")[2]
        if request.method in ("GET", "HEAD"):
            absent = 403 if self.hides_new_repository and not self.stored else 404
            return (200, {}, self.stored[name]) if name in self.stored else (absent, {}, b"")
        if not authorization.endswith("repository:team/models:pull,push"):
            return reject(403, "insufficient scope")
        if request.method == "POST":
            return 202, {"Location": "/v2/team/models/blobs/uploads/1"}, b""
        self.stored[name] = self.stored[f"sha256:{sha256(request.body)}"] = request.body
        return 201, {}, b""

    def _issue_token(self, query: str, authorization: str | None) -> Reply:
        request = self.server.requests[-1]
        if request.method == "POST":
            fields, key = dict(parse_qsl(request.body.decode())), "access_token"
            is_complete = fields["grant_type"] == "refresh_token" and fields["client_id"]
            is_valid = is_complete and fields["refresh_token"] == IDENTITY_TOKEN and authorization is None
        else:
            fields, key = dict(parse_qsl(query)), "token"
            is_valid = authorization == basic(PAIR)
        if not is_valid or fields["service"] != "models":
            return 401, JSON, b'{"details": "incorrect username or password"}'
        return 200, JSON, json.dumps({key: f"hidden-{self.generation}-{fields['scope']}"}).encode()


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DOCKER_AUTH_CONFIG", raising=False)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


@pytest.fixture
def registry() -> Iterator[Registry]:
    """A registry for which the user has stored a password."""
    with scripted_server(lambda *request: state.respond(*request)) as server:
        challenge = f'Bearer realm="http://{server.host}/token",service="models",scope="repository:team/models:pull"'
        state = Registry(server, challenge)
        Path("config.json").write_text(docker_config({server.host: PAIR}))
        yield state


def configure(**configuration: object) -> None:
    Path("config.json").write_text(json.dumps(configuration))


def install_helper(name: str, script: str) -> None:
    """Install a credential helper, which records the host for which it is called in the file `name`."""
    program = Path(f"docker-credential-{name}")
    program.write_text(f'#!/bin/sh\ntest "$1" = get || exit 2\ncat >{name}\n{script}\n')
    program.chmod(0o755)


def print_login(user: str, secret: str) -> str:
    return f"echo '{json.dumps({'Username': user, 'Secret': secret})}'"


def upload(repository: Repository | Registry) -> str:
    if isinstance(repository, Registry):
        repository = Repository(f"oci://{repository.host}/team/models")
    Path("a.onnx").write_bytes(CONTENT)
    file = LocalFile(Path("a.onnx"), "a.onnx", len(CONTENT), sha256(CONTENT))
    return repository.store(Bundle(file.sha256, (file,)), lambda *_: None)


def download(uri: str) -> bytes:
    fetched = fetch(ModelSource(uri=uri, format="ONNX"), Path("cache"))
    fetched.release()
    return fetched.path.read_bytes()


def list_scopes(registry: Registry) -> list[str]:
    queries = [urlsplit(request.path).query for request in registry.server.requests if "/token" in request.path]
    return [dict(parse_qsl(query))["scope"] for query in queries]


def test_push_requests_one_token_for_pushing_and_download_one_for_pulling(registry: Registry) -> None:
    assert download(upload(registry)) == CONTENT
    assert list_scopes(registry) == ["repository:team/models:pull,push", "repository:team/models:pull"]


@pytest.mark.parametrize("quirk", ["hides_new_repository", "challenges_only_at_root"])
def test_push_survives_403_for_a_read(registry: Registry, quirk: str) -> None:
    setattr(registry, quirk, True)
    assert Repository(f"oci://{registry.host}/team/models").find_image("v1") is None
    upload(registry)
    assert CONTENT in registry.stored.values()


def test_expired_token_is_renewed(registry: Registry) -> None:
    repository = Repository(f"oci://{registry.host}/team/models")
    registry.generation += 1
    assert download(upload(repository)) == CONTENT


def test_bearer_challenge_is_found_among_others(registry: Registry) -> None:
    registry.challenge = f'Basic realm="a", bearer Realm="http://{registry.host}/token", service=models, Other realm=b'
    assert download(upload(registry)) == CONTENT


@pytest.mark.parametrize("place", ["file", "credsStore", "credHelpers"])
def test_identity_token_is_exchanged(registry: Registry, place: str) -> None:
    install_helper("azure", print_login("<token>", IDENTITY_TOKEN))
    entry = {"auth": basic(f"{AZURE_USER}:").split()[1], "identitytoken": IDENTITY_TOKEN}
    configurations = {
        "file": {"auths": {registry.host: entry}},
        "credsStore": {"auths": {registry.host: {}}, "credsStore": "azure"},
        "credHelpers": {"credHelpers": {registry.host: "azure"}},
    }
    configure(**configurations[place])
    assert download(upload(registry)) == CONTENT


def test_registry_token_is_sent_as_it_is(registry: Registry) -> None:
    configure(auths={registry.host: {"registrytoken": "hidden-0-repository:team/models:pull,push"}})
    assert download(upload(registry)) == CONTENT
    assert not list_scopes(registry)


def test_identity_token_follows_no_redirect(registry: Registry) -> None:
    uri = upload(registry)
    configure(auths={registry.host: {"identitytoken": IDENTITY_TOKEN}})
    with scripted_server(lambda *_: (200, {}, b"")) as other:
        registry.overrides["POST /token"] = (307, {"Location": f"http://{other.host}/token"}, b"")
        with pytest.raises(StorageError, match="307"):
            upload(registry)
        with pytest.raises(ModelUnavailableError, match="307"):
            download(uri)
    assert not other.requests


def test_only_a_push_sends_the_identity_token_to_another_host(registry: Registry) -> None:
    configure(auths={registry.host: {"identitytoken": IDENTITY_TOKEN}})
    token = json.dumps({"access_token": "hidden-0-repository:team/models:pull,push"}).encode()
    with scripted_server(lambda *_: (200, JSON, token)) as service:
        registry.challenge = f'Bearer realm="http://{service.host}/token"'
        download(upload(registry))
    assert [IDENTITY_TOKEN in repr(request) for request in service.requests] == [True, False]


def test_push_sends_no_login_to_a_token_service_without_tls(registry: Registry) -> None:
    registry.challenge = f'Bearer realm="http://user@{registry.host}/token"'  # not a plain loopback address
    with pytest.raises(StorageError, match="no HTTPS token service"):
        upload(registry)
    assert not any(registry.server.authorizations)


@pytest.mark.parametrize(
    ("body", "message"),
    [(b"[]", "no token"), (b'{"token": "a\\r\\nX: hidden"}', "no token"), (b" " * (2**22 + 1), "4 MiB")],
    ids=["list", "header", "large"],
)
def test_unusable_token_is_rejected(registry: Registry, body: bytes, message: str) -> None:
    registry.overrides["GET /token"] = (200, JSON, body)
    with pytest.raises(StorageError, match=message) as raised:
        upload(registry)
    assert "hidden" not in str(raised.value)


def test_helpers_are_used_in_the_order_of_docker() -> None:
    install_helper("own", print_login("own", "1"))
    install_helper("default", print_login("default", "2"))
    hosts = ("a.example", "b.example", "c.example")
    auths = json.loads(docker_config(dict.fromkeys(hosts, "file:3")))["auths"]
    configure(auths=auths, credsStore="default", credHelpers={"a.example": "own", "c.example": ""})
    assert [find_login(host).user for host in hosts] == ["own", "default", "file"]
    assert (Path("own").read_text(), Path("default").read_text()) == hosts[:2]

    find_login("docker.io")
    assert Path("default").read_text() == "https://index.docker.io/v1/"


@pytest.mark.parametrize(
    ("script", "is_logged"),
    [
        ("echo credentials not found in native keychain; exit 1", False),
        (f"{print_login('user', 'hidden')}; exit 1", True),
        ("echo hidden", True),
        ("exec sleep 60", True),
        (None, True),
    ],
    ids=["empty", "failed", "invalid", "hanging", "absent"],
)
def test_file_is_used_if_the_helper_has_no_login(
    script: str | None, is_logged: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    if script is not None:
        install_helper("store", script)
    if "sleep" in str(script):
        monkeypatch.setattr("ensemble_runtime.util.registry_logins._HELPER_SECONDS", 0.05)
    configure(credsStore="store", **json.loads(docker_config({"a.example": "file:3"})))
    assert find_login("a.example") == Login("file", "3")
    assert find_login("b.example") == ANONYMOUS
    assert ("docker-credential-store" in caplog.text) == is_logged
    assert "hidden" not in caplog.text


def test_login_of_the_most_specific_namespace_is_used() -> None:
    logins = {"a.example/team": "team:1", "a.example": "host:2", "a.example/team/prod": "prod:3"}
    configure(**json.loads(docker_config(logins)))

    repositories = ("team", "team/test", "team/prod/models", "teams", "")
    assert [find_login("a.example", name).user for name in repositories] == ["team", "team", "prod", "host", "host"]


def test_podman_logins_are_read_from_both_of_its_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("REGISTRY_AUTH_FILE", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    folders = {"run": {"a.example": "run:1"}, ".config": {"a.example": "home:2", "b.example": "home:2"}}
    for folder, logins in folders.items():
        file = tmp_path / folder / "containers" / "auth.json"
        file.parent.mkdir(parents=True)
        file.write_text(docker_config(logins))

    assert [find_login(host).user for host in ("a.example", "b.example")] == ["run", "home"]


def test_name_of_a_helper_cannot_be_a_path() -> None:
    install_helper("store", print_login("user", "1"))
    Path("docker-credential-").mkdir()
    configure(credsStore="/../docker-credential-store")
    with pytest.raises(ModelUnavailableError, match=r"config\.json: invalid"):
        find_login("a.example")
    assert not Path("store").exists()


@pytest.mark.parametrize("methods", [["POST"], ["PUT"], ["HEAD", "POST"], ["GET /token"]], ids="+".join)
@pytest.mark.parametrize("status", [400, 403])
def test_push_reports_the_reason_of_the_registry(registry: Registry, methods: list[str], status: int) -> None:
    registry.overrides = dict.fromkeys(methods, reject(status, "the quota is exceeded"))
    with pytest.raises(StorageError, match=rf"{status}.*DENIED: the quota is exceeded"):
        upload(registry)


def test_wrong_password_is_reported_with_the_reason_of_the_token_service(registry: Registry) -> None:
    uri = upload(registry)
    Path("config.json").write_text(docker_config({registry.host: "writer:hidden-but-wrong"}))
    with pytest.raises(StorageError, match=f"401.*incorrect username or password.*docker login {registry.host}"):
        upload(registry)
    with pytest.raises(ModelUnavailableError, match=r"401.*incorrect username or password"):
        download(uri)


def test_reason_is_one_short_line_without_secrets(registry: Registry) -> None:
    uri = upload(registry)
    registry.stored.clear()
    for transfer, actions in ((lambda: upload(registry), "pull,push"), (lambda: download(uri), "pull")):
        secrets = f"{PAIR} {basic(PAIR)} hidden-0-repository:team/models:{actions} https://a:hidden@b/c?sig=hidden"
        registry.overrides = dict.fromkeys(["GET", "POST"], reject(403, f"bad\n\x1b[2J{secrets} {'x' * 9000}"))
        with pytest.raises(EnsembleError, match="DENIED: bad") as raised:
            transfer()
        message = str(raised.value)
        assert message.isprintable() and len(message) < 800
        assert "hidden" not in message and basic(PAIR) not in message


@pytest.mark.parametrize(
    "body", [b"<Error>hidden</Error>", b'{"errors": [7]}', b"[" * 50_000], ids=["xml", "7", "deep"]
)
def test_body_without_a_reason_is_not_quoted(registry: Registry, body: bytes) -> None:
    registry.overrides["POST"] = (403, JSON, body)
    with pytest.raises(StorageError, match="403 Forbidden; run"):
        upload(registry)


@pytest.mark.parametrize(
    ("destination", "entry", "has_secret", "is_expected"),
    [
        (ECR, {}, False, True),
        ("oci://123456789012.dkr-ecr.us-east-1.on.aws/models", {}, True, True),
        ("oci://a.example/models", {"identitytoken": IDENTITY_TOKEN}, True, True),
        ("oci://a.example/models", {"username": "oauth2accesstoken", "password": "hidden"}, True, True),
        ("oci://a.example/models", {"username": "oauth2accesstoken", "password": "hidden"}, False, False),
        ("oci://a.example/models", {"username": "_json_key", "password": "hidden"}, True, False),
        ("s3://a.example/models", {"identitytoken": IDENTITY_TOKEN}, True, False),
    ],
)
def test_expiring_password_is_a_warning(
    destination: str, entry: dict[str, str], has_secret: bool, is_expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr("ensemblectl.cluster.push.destination.warn", warnings.append)
    configure(auths={"a.example": entry})
    warn_if_password_expires(destination, has_secret=has_secret)
    assert ["expire" in text and "bucket" in text for text in warnings] == [True] * is_expected


MANIFEST = """
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: one}
spec:
  inputs: [{name: x, datatype: FP32, shape: [4]}]
  outputs: [{name: y, datatype: FP32, shape: [3]}]
  members: [{name: a, model: {uri: file://./a.onnx, format: ONNX}}]
"""


def test_command_warns_of_an_expiring_login_and_promises_no_workload_identity(registry: Registry) -> None:
    write_classifier(Path("a.onnx"))
    Path("ensemble.yaml").write_text(MANIFEST)
    configure(auths={registry.host: {"identitytoken": IDENTITY_TOKEN}})
    command = ["push", "ensemble.yaml", f"oci://{registry.host}/team/models"]

    planned = CliRunner().invoke(app, [*command, "--secret", "reader", "--dry-run"])
    assert "expires" in planned.stderr and not registry.server.requests

    public = CliRunner().invoke(app, command)
    assert public.exit_code == 0, public.exception
    assert "public access" in public.stderr and "workload identity" not in public.stderr
