"""Files and folders with the keys of clients, as people and Kubernetes write them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import ApiKeys
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.gateway.auth import ApiKeyStore, read_keys

names = st.from_regex(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,20}[A-Za-z0-9])?", fullmatch=True)
secrets = st.from_regex(r"[!#-&(-<>-~][!-~]{6,60}[!#-&(-~]", fullmatch=True)  # neither ends in a quote
clients = st.dictionaries(names, secrets, min_size=1, max_size=8).filter(lambda d: len(set(d.values())) == len(d))


@given(
    clients,
    st.sampled_from(["{}={}", "{} = {}", " {}={} ", '{}="{}"', "{}='{}'"]),
    st.sampled_from(["\n", "\r\n", "\n\n# x\n"]),
)
def test_a_file_is_read_as_it_was_meant(tmp_path_factory, found, line, end):
    file = tmp_path_factory.mktemp("keys") / "keys"
    for encoding in ("utf-8", "utf-8-sig"):
        file.write_bytes((end.join(line.format(*pair) for pair in found.items()) + end).encode(encoding))
        assert read_keys(file) == found


@given(clients)
def test_a_mounted_secret_is_read_as_it_was_meant(tmp_path_factory, found):
    folder = tmp_path_factory.mktemp("secret")
    data = folder / "..2026_01_01"
    data.mkdir()
    (folder / "..data").symlink_to(data.name)
    for name, key in found.items():
        (data / name).write_text(f"{key}\n")
        (folder / name).symlink_to(f"..data/{name}")
    assert read_keys(folder) == found


@given(st.binary(max_size=200))
def test_whatever_a_file_holds_it_is_read_or_refused_in_one_line_without_a_key(tmp_path_factory, raw):
    file = tmp_path_factory.mktemp("keys") / "keys"
    file.write_bytes(b"alice=" + raw)
    try:
        assert read_keys(file)
    except ManifestError as error:
        assert "\n" not in str(error) and "serving.apiKeys" in str(error)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "no key"),
        ("alice", "line 1: expected a key"),
        ("alice=secret-7", None),
        ("alice=short", "line 1: expected a key of at least 8"),
        ("\n=verysecret", "line 2: expected NAME=KEY"),
        ("a b=verysecret", "line 1: expected NAME=KEY"),
        ("a=verysecret\nb=verysecret", "line 2: this name or key is there twice"),
        ("a=verysecret\na=othersecret", "line 2: this name or key is there twice"),
    ],
)
def test_a_fault_is_told_with_its_line_and_without_the_key(tmp_path: Path, text, told):
    (tmp_path / "keys").write_text(text)
    if told is None:
        assert read_keys(tmp_path / "keys")
        return
    with pytest.raises(ManifestError, match=told) as refused:
        read_keys(tmp_path / "keys")
    assert "secret" not in str(refused.value).replace(str(tmp_path), "")


def test_only_whole_keys_open(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("alice=abcdefgh")
    known = ApiKeyStore(ApiKeys(file=str(tmp_path / "keys")))
    assert known.find(b"Bearer abcdefgh") is known.by_name["alice"]
    for header in (
        None,
        b"",
        b"Bearer",
        b"Bearer ",
        b"Bearer abcdefg",
        b"Bearer abcdefghi",
        b"Basic abcdefgh",
        b"abcdefgh",
    ):
        assert known.find(header) is None
