"""Files in memory work with every build of Python."""

import errno
import os
from pathlib import Path

import pytest

from ensemble_runtime.util.memory_files import create_memory_file


def test_file_is_created_without_support_in_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    descriptor = create_memory_file("rows")
    with os.fdopen(descriptor, "wb", buffering=0) as file:
        file.write(b"1,2")
        assert Path(f"/proc/self/fd/{descriptor}").read_bytes() == b"1,2"
        assert not os.get_inheritable(descriptor)


def test_failure_raises_the_error_of_the_kernel() -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        create_memory_file("x" * 1000)
