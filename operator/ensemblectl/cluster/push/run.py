"""Uploads the local files of a manifest, and prints the manifest for a cluster.

The output is usually piped into `kubectl apply`. So the checks come before the upload, and the manifest is printed only
once every file that it names has arrived. A samples file is first reduced to what pods use, so that the other records
of the user's data stay on this machine.
"""

from __future__ import annotations

import json
import os
import tempfile
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from rich.filesize import decimal

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import spell
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.objects import Object
from ensemble_runtime.checks.samples import REPLICA_REQUESTS, read_samples, write_samples
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemblectl.cluster.push.cluster_manifest import (
    check_required_variables,
    format_documents,
    get_field,
    list_resources,
    remove_local_settings,
    set_secret,
)
from ensemblectl.cluster.push.destination import upload_bundles, warn_if_password_expires
from ensemblectl.cluster.push.files import DATA_FIELDS, SAMPLES_FIELD, Bundle, LocalFile, collect_bundles, find_sources
from ensemblectl.cluster.push.images.selection import ImageOptions, export_context, pin_environment
from ensemblectl.cluster.push.volumes import place_writes
from ensemblectl.util.manifests.files import read_text
from ensemblectl.util.messages import format_names, note, warn

_MAX_ANNOTATION_BYTES = 2**18
"""Client-side `kubectl apply` copies an object into an annotation, which Kubernetes limits to this size."""


def push_ensemble(
    file: Path,
    destination: str,
    images: ImageOptions,
    *,
    secret: str | None,
    dry_run: bool,
    discards_writes: bool,
    write: Callable[[str], object],
) -> None:
    """Upload the local files of a manifest, and only then pass the manifest for a cluster to `write`.

    A dry run passes it the list of files instead.

    Raises:
        EnsembleError: The manifest does not suit a cluster, a file is missing or has changed, or an upload failed.
    """
    text, _ = read_text(file)
    manifest = load_manifest(text, folder=str(file.resolve().parent), source=str(file))
    spec = manifest.ensemble.spec
    resources = list_resources(text, manifest)
    document = next(resource for resource in resources if resource["kind"] == "InferenceEnsemble")

    remove_local_settings(document)
    if images.build_context is None:
        check_required_variables(spec)
    if secret is not None:
        set_secret(document, spec, destination, secret)
    bundles = collect_bundles(spec)
    if images.build_context is not None:
        export_context(spec, destination, images, images.build_context)
        return
    has_own_image = any((images.image, images.base_image, spec.placement.image))
    place_writes(document, spec, discards_writes=discards_writes, has_own_image=has_own_image)
    remote_fields = [spell(field) for field, _ in find_sources(spec) if field not in bundles]
    if remote_fields:
        note(f"these files are remote, and stay where they are: {format_names(remote_fields)}")
    if bundles:
        warn_if_password_expires(destination, has_secret=secret is not None)
    if dry_run:
        _list_files(bundles, write)
    pin_environment(document, spec, destination, images, bundles, dry_run=dry_run)
    if dry_run:
        return

    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
        if SAMPLES_FIELD in bundles:
            bundles[SAMPLES_FIELD] = reduce_samples(spec, bundles[SAMPLES_FIELD], Path(folder))
        uris = upload_bundles(bundles.values(), destination)
    for field, bundle in bundles.items():
        get_field(document, field).update(uri=uris[bundle], sha256=bundle.sha256)
    _print_advice(document, bundles, destination)
    write(format_documents(resources))


def _list_files(bundles: Mapping[FieldPath, Bundle], write: Callable[[str], object]) -> None:
    width = max((len(spell(field)) for field in bundles), default=0)
    for field, bundle in bundles.items():
        remark = "  (samples: contains your data)" if field in DATA_FIELDS else ""
        for file in bundle.files:
            write(f"{spell(field):<{width}}  {decimal(file.size):>10}  {os.path.relpath(file.path)}{remark}\n")
    note("dry run: nothing was uploaded")


def _print_advice(document: Object, bundles: Mapping[FieldPath, Bundle], destination: str) -> None:
    for field in filter(bundles.__contains__, DATA_FIELDS):
        note(f"{bundles[field].files[0].name} contains rows of your data; restrict access to the destination")
    if any("secretName" not in get_field(document, field) for field in bundles):
        access = "public access" if destination.startswith("oci://") else "a workload identity or public access"
        note(f"without --secret, pods need {access} to download the files")
    if len(json.dumps(document)) > _MAX_ANNOTATION_BYTES:
        warn("the manifest is too large for client-side apply; use `kubectl apply --server-side`")


def reduce_samples(spec: EnsembleSpec, bundle: Bundle, folder: Path) -> Bundle:
    """Return the samples file to upload. A smaller one is written into `folder`, and equal files give equal bytes.

    Raises:
        ManifestError: It is damaged, or of a later release.
    """
    (file,) = bundle.files
    if not zipfile.is_zipfile(file.path):  # it has no stored requests; `push` does not validate a file's format
        return bundle
    samples = read_samples(file.path)
    # Where a replica runs no stored request, the first one still provides real rows for profiles.
    count = REPLICA_REQUESTS if spec.transforms and not has_side_effects(spec) else 1
    synthetic = samples.provenance.synthetic
    if synthetic is None or len(samples.requests) <= count:  # without `synthetic`, a replica may read all requests
        return bundle

    provenance = replace(samples.provenance, synthetic=tuple(position for position in synthetic if position < count))
    path = folder / file.name
    sha256 = write_samples(path, replace(samples, requests=samples.requests[:count], provenance=provenance))
    return Bundle(sha256, (LocalFile(path, file.name, path.stat().st_size, sha256),))
