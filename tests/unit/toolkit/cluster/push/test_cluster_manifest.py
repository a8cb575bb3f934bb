"""`push` finds every file of a manifest, and prints YAML that means the same to kubectl."""

from __future__ import annotations

import re
import typing
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from ensemble_operator.api.document import documents
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config.transforms.base import TransformOptions
from ensemble_runtime.data.storage import external_data
from ensemble_runtime.errors import DigestMismatchError, ManifestError
from ensemble_runtime.integrations.autogluon.options import AutoGluonOptions
from ensemble_runtime.integrations.nnunet.options import NnUNetOptions
from ensemblectl.cluster.push import cluster_manifest
from ensemblectl.cluster.push.destination import parse_destination
from ensemblectl.cluster.push.files import LocalFile, find_sources
from support.doc_examples import ROOT
from support.sources import sha256

LOCATION = re.compile(r"(^|_)(uri|url|file|path|folder|dir|directory)s?$")
NOT_UPLOADED = {
    "Tls.certificate_file": "removed",
    "Tls.key_file": "removed",
    "ApiKeys.file": "removed",
    "PredictionLog.uri": "a local one is rejected",
    "Serving.allowed_origins": "servers",
    "Tracing.endpoint": "a server",
    "FieldSelector.field_path": "within a pod",
    "KeyToPath.path": "within a pod",
    "Volume.empty_dir": "within a pod",
    "VolumeMount.mount_path": "within a pod",
    "VolumeMount.sub_path": "within a pod",
    "FunctionsOptions.external_paths": "within a pod",
    "FunctionsOptions.writable_paths": "within a pod",
    "FunctionsOptions.written_paths": "within a pod",
    "FunctionsOptions.writes_folder": "within a pod",
    "AppOptions.path": "a route of the app",
    "TransformSpec.files": "holds TransformFiles",
    "NnUNetOptions.channels_in_one_file": "a Boolean",
}


def list_schemas(annotation: object) -> Iterator[type[BaseModel]]:
    for argument in typing.get_args(annotation):
        yield from list_schemas(argument)
    if typing.get_origin(annotation) is None and isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
        for field in annotation.model_fields.values():
            yield from list_schemas(field.annotation)


def list_missed_fields(*roots: type[BaseModel]) -> set[str]:
    """Return the fields that look like a location, and that `find_sources` does not find."""
    missed = set()
    for schema in {schema for root in roots for schema in list_schemas(root)}:
        for name, field in schema.model_fields.items():
            if not LOCATION.search(name) and "://" not in repr([field.annotation, field.metadata]):
                continue
            values = dict.fromkeys(schema.model_fields) | {name: "file:///x"}
            if name != "uri" or not list(find_sources(schema.model_construct(**values))):
                missed.add(f"{schema.__name__}.{name}")
    return missed


def test_every_field_with_a_location_is_pushed_or_has_a_reason() -> None:
    options = [schema for schema in TransformOptions.__subclasses__() if schema.__module__.startswith("ensemble_")]
    assert list_missed_fields(EnsembleSpec, AutoGluonOptions, NnUNetOptions, *options) == NOT_UPLOADED.keys()


def test_new_field_with_a_uri_is_noticed() -> None:
    class Vocabulary(BaseModel):
        uri: str

    class Spec(BaseModel):
        vocabularies: tuple[Vocabulary, ...] | None
        labels_file: str

    assert list_missed_fields(Spec) == {"Vocabulary.uri", "Spec.labels_file"}


@pytest.mark.parametrize(
    ("serving", "field"),
    [
        ({"tls": {"certificateFile": "a", "keyFile": "b"}}, "tls.secretName"),
        ({"apiKeys": {"file": "keys"}}, "apiKeys.secretName"),
        ({"predictionLog": {"uri": "file://./log"}}, "predictionLog.uri"),
    ],
)
def test_setting_for_this_machine_only_is_rejected(serving: dict, field: str) -> None:
    with pytest.raises(ManifestError, match=field):
        cluster_manifest.remove_local_settings({"spec": {"serving": serving}})


def test_keywords_get_the_case_of_the_crd_and_profiles_are_kept() -> None:
    original = (ROOT / "examples/kubernetes/simulated.yaml").read_text()
    text = original.replace("FP32", "fp32").replace("ONNX", "onnx")
    manifest = load_manifest(text, folder="/")
    assert text != original and manifest.profiles
    assert cluster_manifest.list_resources(text, manifest) == list(yaml.safe_load_all(original))


def test_secret_is_set_only_for_the_store_of_the_destination() -> None:
    def set_secret(*members: dict) -> list[str | None]:
        tensors = [{"name": "x", "datatype": "FP32", "shape": [1]}]
        named = [member | {"name": f"m{index}"} for index, member in enumerate(members)]
        spec = {"inputs": tensors, "outputs": tensors, "members": named}
        cluster_manifest.set_secret({"spec": spec}, EnsembleSpec.model_validate(spec), "s3://models/new", "reader")
        return [member["model"].get("secretName") for member in named]

    def source(uri: str, **fields: str) -> dict:
        return {"uri": uri, "format": "ONNX", "sha256": "a" * 64, **fields}

    sources = [source("file:///a"), source("s3://models/b"), source("s3://models-2/c")]
    private = source("s3://models/d", secretName="own")
    assert set_secret(*({"model": model} for model in (*sources, private))) == ["reader", "reader", None, "own"]
    with pytest.raises(ManifestError, match="own and reader"):
        set_secret({"model": private, "prepare": source("file:///a")})


@pytest.mark.parametrize("text", ["y", "N", "no", "1e3", "0o17", "089", "1_000", ".5", "2024-01-01", "null"])
def test_string_that_kubectl_would_convert_is_quoted(text: str) -> None:
    assert re.fullmatch(rf"""name: ["']{text}["']\n""", cluster_manifest.format_documents([{"name": text}]))


@pytest.mark.lengthy
@given(st.dictionaries(st.text(), st.lists(st.text() | st.floats(-1e30, 1e30) | st.booleans(), max_size=3), max_size=3))
def test_printed_values_round_trip(resource: dict) -> None:
    (parsed,) = documents(cluster_manifest.format_documents([resource]))
    assert parsed.value == resource


@pytest.mark.parametrize("uri", ["s3://b", "gs://b/x/v=1", "abfs://c@a.example/x", "oci://registry.example:5000/a/b"])
def test_destination_is_normalized(uri: str) -> None:
    assert parse_destination(f"{uri}/") == uri


@pytest.mark.parametrize(
    "uri", ["out", "pvc://a/b", "s3://", "s3://k:hidden@b", "s3://b/../x", "s3://b/*", "az://c?hidden", "oci://h/a:v1"]
)
def test_invalid_destination_is_rejected_without_quoting_it(uri: str) -> None:
    with pytest.raises(ValueError, match="expected") as raised:
        parse_destination(uri)
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("size", [0, 2**21 - 1, 2**21, 2**21 + 1, 2**22])
def test_changed_file_never_yields_its_full_length(tmp_path: Path, size: int) -> None:
    file = LocalFile(tmp_path / "a", "a", 2**21, sha256(bytes(2**21)))
    file.path.write_bytes(b"x" * size)
    blocks: list[bytes] = []
    with pytest.raises(DigestMismatchError):
        blocks.extend(file.read_verified(lambda *_: None))
    assert sum(map(len, blocks)) < file.size


def test_reference_to_external_data_is_found_across_windows(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(bytes(external_data._WINDOW_BYTES - 1) + b"location")
    assert external_data.has_bytes(tmp_path / "a", b"location")
