"""A storage error names the remedy for its real cause."""

import errno
import gzip
import io
import socket
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import StorageError, natural_key, storage_errors


def fill_disk():
    Path("/dev/full").write_bytes(b"x")


def read_missing_file():
    Path(__file__).with_suffix(".missing").read_bytes()


def read_forbidden_file():
    raise OSError(errno.EACCES, "Permission denied")  # root may read any real file


def read_parquet(damage):
    content = io.BytesIO()
    pq.write_table(pa.table({"x": range(100)}), content)
    pq.ParquetFile(io.BytesIO(damage(content.getvalue()))).read()


def connect_to_closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        try:
            socket.create_connection(unused.getsockname())
        except OSError as error:
            raise OSError(errno.EIO, "the request failed") from error


def raise_unknown_error():
    raise RuntimeError("the store is in maintenance")


@pytest.mark.parametrize(
    ("fail", "remedy"),
    [
        (fill_disk, "free some space"),
        (read_missing_file, "check the location"),
        (read_forbidden_file, "check the permissions"),
        (connect_to_closed_port, "the network"),
        pytest.param(lambda: read_parquet(lambda data: data[:-9]), "damaged", id="truncated"),
        pytest.param(lambda: read_parquet(lambda data: data[:4] + b"\xff" * 40 + data[44:]), "damaged", id="page"),
        pytest.param(lambda: gzip.decompress(gzip.compress(b"x")[:10] + b"\xff" * 20), "damaged", id="gzip"),
        pytest.param(lambda: bytes(2**60), "more memory", id="memory"),
        pytest.param(lambda: natural_key("9" * 5000), "a bug (raised in filesystems.py", id="own code"),
        (raise_unknown_error, ""),
    ],
)
def test_each_cause_has_its_own_remedy(fail, remedy):
    with pytest.raises(StorageError, match=r"^out: ") as caught, storage_errors("out"):
        fail()
    message = str(caught.value)
    assert remedy in message.rpartition("; ")[2]
    assert ("; " in message) == bool(remedy)
    assert ("permissions" in message) == ("permissions" in remedy)


def test_error_with_its_own_remedy_is_unchanged():
    with pytest.raises(DataError), storage_errors("out"):
        raise DataError("x")
