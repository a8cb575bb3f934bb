"""Validates the destination of a push, and uploads bundles to it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Protocol

from rich.filesize import decimal

from ensemble_runtime.util.filesystems import BUCKET_SCHEMES, storage_errors
from ensemble_runtime.util.registry_logins import REPOSITORY_PATTERN, find_login, is_loopback
from ensemblectl.cluster.push.buckets import Bucket
from ensemblectl.cluster.push.files import Bundle, LocalFile, Progress
from ensemblectl.util.messages import note, note_if_no_tty, progress, warn

_BUCKET = rf"(({'|'.join(BUCKET_SCHEMES)})://|abfss?://[\w-]+@)\w[\w.-]*"
_FOLDER = r"/(?!\.+(/|$))[\w.=+@ -]+"
_MAX_LENGTH = 512
_PRIVATE_ECR = r"\d{12}\.dkr[.-]ecr(-fips)?\.[a-z0-9-]+\.(amazonaws\.com(\.cn)?|on\.aws)(:443)?"
_ACCESS_TOKEN_USERS = ("AWS", "oauth2accesstoken", "_dcgcloud_token", "_token", "00000000-0000-0000-0000-000000000000")
"""The user names with which the tools of AWS, Google Cloud and Azure log in for a few hours."""


class _Store(Protocol):
    def store(self, bundle: Bundle, progress: Progress) -> str: ...


def parse_destination(text: str) -> str:
    """Return a destination without its trailing slash.

    Raises:
        ValueError: It is invalid. The message does not quote it, because it may hold a password.
    """
    uri = text.rstrip("/")
    if len(uri) > _MAX_LENGTH:
        raise ValueError(f"got {len(uri)} characters, expected at most {_MAX_LENGTH}")
    if uri.startswith("oci://"):
        if not re.fullmatch(REPOSITORY_PATTERN, uri):
            raise ValueError("expected oci://HOST/REPOSITORY in lowercase, without a tag: files are stored by digest")
    elif not re.fullmatch(f"{_BUCKET}({_FOLDER})*", uri):
        raise ValueError(
            "expected s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or oci://HOST/REPOSITORY, "
            "without credentials, wildcards or a query"
        )
    return uri


def warn_if_password_expires(destination: str, *, has_secret: bool) -> None:
    """Warn if pods may depend on a short-lived password of a registry. Nothing renews the one in their Secret."""
    if not destination.startswith("oci://"):
        return
    host, _, repository = destination.removeprefix("oci://").partition("/")
    if re.fullmatch(_PRIVATE_ECR, host):
        warn(
            "ECR's passwords expire after 12 hours, so pods that start later cannot download the files; push to a "
            "bucket (s3://), which pods read with a workload identity"
        )
    elif has_secret and _has_temporary_login(host, repository):
        warn(
            f"your login for {host} expires, so with a copy of it in --secret, later pods cannot download the files; "
            "push to a bucket, which pods read with a workload identity, or give them a long-lived password"
        )


def _has_temporary_login(host: str, repository: str) -> bool:
    with storage_errors(f"oci://{host}"):
        login = find_login(host, repository)
    return bool(login.identity_token or login.registry_token) or login.user in _ACCESS_TOKEN_USERS


def upload_bundles(bundles: Iterable[Bundle], destination: str) -> dict[Bundle, str]:
    """Upload the files that the destination lacks, and return the URI of each bundle.

    Raises:
        StorageError: The destination is unreachable, or rejects a request.
        DigestMismatchError: A local file has changed, or a stored one is damaged.
    """
    store = _open_store(destination)
    uploaded: set[LocalFile] = set()
    with progress() as bar:
        task = bar.add_task("uploading", total=None, detail="")

        def show_progress(file: LocalFile, sent: int) -> None:
            detail = f"{file.name} ({decimal(file.size)})"
            if sent == 0:
                uploaded.add(file)
                note_if_no_tty(f"uploading {detail}")
            bar.update(task, completed=sent, total=file.size, detail=detail)

        uris = {bundle: store.store(bundle, show_progress) for bundle in dict.fromkeys(bundles)}

    files = {file for bundle in uris for file in bundle.files}
    size = decimal(sum(file.size for file in uploaded))
    skipped = "; it already has the others" if uploaded != files else ""
    note(f"uploaded {len(uploaded)} of {len(files)} files ({size}) to {destination}{skipped}")
    return uris


def _open_store(destination: str) -> _Store:
    if not destination.startswith("oci://"):
        return Bucket(destination)
    from ensemblectl.cluster.push.registry import Repository  # needs the extra `oci`

    host = destination.split("/")[2]
    if is_loopback(host):
        warn(f"in a pod, {host} is the pod itself; push to an address at which pods reach the registry")
    return Repository(destination)
