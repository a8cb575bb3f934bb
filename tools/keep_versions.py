"""Prints the requirements that keep this environment working while pip adds the project to it.

pip ignores the limits of installed packages that its command does not name, and would upgrade their dependencies
beyond those limits. This script needs only the standard library, and prints nothing in an empty environment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import metadata


def read_release(name: str) -> tuple[int, ...]:
    """Return the major and the minor version of a package, or an empty tuple if it is not installed."""
    try:
        return tuple(map(int, re.findall(r"\d+", metadata.version(name))[:2]))
    except metadata.PackageNotFoundError:
        return ()


def list_requirements() -> Iterator[str]:
    """Yield further arguments for `pip install`."""
    numpy = read_release("numpy")
    if numpy and numpy < (2,):
        yield "numpy<2"
        if read_release("pyarrow") < (21,):
            yield "pyarrow<21"  # The newest releases need NumPy 2 without declaring it.
    scipy = read_release("scipy")
    if scipy and scipy < (1, 14):
        yield "scipy<1.14"  # That release removes functions that scikit-learn before 1.5 calls.
    protobuf = read_release("protobuf")
    if protobuf:
        yield f"protobuf<{protobuf[0] + 1}"  # MLflow 2, for example, cannot be imported with a later one.
    if read_release("boto3"):
        yield "boto3"  # It must match the botocore that the extra `s3` selects.


if __name__ == "__main__":
    print(*list_requirements())
