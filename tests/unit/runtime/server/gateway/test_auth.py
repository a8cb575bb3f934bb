"""API key files and mounted Secrets."""

from __future__ import annotations

import string
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import ApiKeys
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.server.gateway.auth import ApiKeyStore, read_keys


def words(first: str, middle: str, last: str, min_size: int, max_size: int) -> st.SearchStrategy[str]:
    """Draw strings by character class, which is much faster than `st.from_regex`."""
    parts = st.sampled_from(first), st.text(middle, min_size=min_size, max_size=max_size), st.sampled_from(last)
    return st.tuples(*parts).map("".join)


ALPHANUMERIC = string.ascii_letters + string.digits
PRINTABLE = ALPHANUMERIC + string.punctuation
UNQUOTED = PRINTABLE.replace("'", "").replace('"', "")
names = st.sampled_from(ALPHANUMERIC) | words(ALPHANUMERIC, ALPHANUMERIC + "._-", ALPHANUMERIC, 0, 20)
secrets = words(UNQUOTED.replace("=", ""), PRINTABLE, UNQUOTED, 6, 60)
clients = st.dictionaries(names, secrets, min_size=1, max_size=8).filter(lambda d: len(set(d.values())) == len(d))


@pytest.mark.lengthy
@given(
    clients,
    st.sampled_from(["{}={}", "{} = {}", " {}={} ", '{}="{}"', "{}='{}'"]),
    st.sampled_from(["\n", "\r\n", "\n\n# x\n"]),
)
def test_key_file_is_parsed(tmp_path_factory, found, line, end):
    file = tmp_path_factory.mktemp("keys") / "keys"
    for encoding in ("utf-8", "utf-8-sig"):
        file.write_bytes((end.join(line.format(*pair) for pair in found.items()) + end).encode(encoding))
        assert read_keys(file) == found


@given(clients)
def test_mounted_secret_is_parsed(tmp_path_factory, found):
    folder = tmp_path_factory.mktemp("secret")
    data = folder / "..2026_01_01"
    data.mkdir()
    (folder / "..data").symlink_to(data.name)
    for name, key in found.items():
        (data / name).write_text(f"{key}\n")
        (folder / name).symlink_to(f"..data/{name}")
    assert read_keys(folder) == found


@given(st.binary(max_size=200))
def test_arbitrary_file_is_parsed_or_gives_one_line_error(tmp_path_factory, raw):
    file = tmp_path_factory.mktemp("keys") / "keys"
    file.write_bytes(b"alice=" + raw)
    try:
        assert read_keys(file)
    except ManifestError as error:
        assert "\n" not in str(error) and "serving.apiKeys" in str(error)


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("", "no key"),
        ("alice", "line 1: expected a key"),
        ("alice=secret-7", None),
        ("alice=short", "line 1: expected a key of at least 8"),
        ("\n=verysecret", "line 2: expected NAME=KEY"),
        ("a b=verysecret", "line 1: expected NAME=KEY"),
        ("a=verysecret\nb=verysecret", "line 2: duplicate"),
        ("a=verysecret\na=othersecret", "line 2: duplicate"),
    ],
)
def test_error_names_the_line_but_not_the_key(tmp_path: Path, text, expected_text):
    (tmp_path / "keys").write_text(text)
    if expected_text is None:
        assert read_keys(tmp_path / "keys")
        return
    with pytest.raises(ManifestError, match=expected_text) as refused:
        read_keys(tmp_path / "keys")
    assert "secret" not in str(refused.value).replace(str(tmp_path), "")


def test_only_exact_bearer_key_matches(tmp_path: Path) -> None:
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
