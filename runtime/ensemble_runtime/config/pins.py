"""Pins of the form `name==version`, and the ones that a saved model depends on. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

Pins = tuple[str, ...]

PIN_PATTERN = r"^[a-z0-9]+(-[a-z0-9]+)*==[0-9]+(\.[0-9]+)*((a|b|rc)[0-9]+)?(\.post[0-9]+)?(\.dev[0-9]+)?$"
"""A normalized name and an exact version. It admits no URL, path, option, extra or marker."""
MAX_PIN_LENGTH = 100
MAX_PINS = 64

PYTHON = "python"
SCIKIT_LEARN = "scikit-learn"
XGBOOST = "xgboost"
CLOUDPICKLE = "cloudpickle"

_UNSTABLE_PICKLES = {
    SCIKIT_LEARN,
    XGBOOST,
    "autogluon-tabular",
    "category-encoders",
    "feature-engine",
    "imbalanced-learn",
}
"""The libraries whose pickled objects are valid only in the version that saved them."""
_TIED_TO_PYTHON = {CLOUDPICKLE, "autogluon-tabular", "dill"}
"""The libraries whose files are valid only in the minor version of Python that saved them. Without one of them, a
pin of Python only records the version, for an image or an environment with the versions of training."""
IMAGE_REMEDY = "build an image with the versions of training: ensemblectl push --build-image"


def normalize_name(name: str) -> str:
    """Return a package's name as pins spell it. XGBoost's two builds are the same library."""
    normalized = re.sub(r"[-_.]+", "-", name).lower()
    return XGBOOST if normalized == "xgboost-cpu" else normalized


def make_pins(versions: Mapping[str, object]) -> Pins:
    """Return the sorted pins for versions by name, without the entries that are not a name and an exact version."""
    pins = set()
    for name, version in versions.items():
        public_version = str(version).partition("+")[0]  # an index has no local builds, such as 2.9.0+cpu
        if name == PYTHON:
            public_version = ".".join(public_version.split(".")[:2])
        pin = f"{normalize_name(name)}=={public_version}"
        if len(pin) <= MAX_PIN_LENGTH and re.fullmatch(PIN_PATTERN, pin):
            pins.add(pin)
    return tuple(sorted(pins))


def split_pin(pin: str) -> tuple[str, str]:
    """Return the name and the version."""
    name, _, version = pin.partition("==")
    return name, version


def to_versions(pins: Iterable[str]) -> dict[str, str]:
    """Return the versions by name. Of two pins with one name, the later one counts."""
    return dict(map(split_pin, pins))


def restore_versions(pins: Pins, original: Pins) -> Pins:
    """Return the pins of a model that was saved again, with the versions of the file that it came from."""
    versions = to_versions(original)
    return make_pins({name: versions.get(name, version) for name, version in map(split_pin, pins)})


def parse_release(version: str) -> tuple[int, ...]:
    """Return up to three leading numbers of a version, for comparisons."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def format_release(release: tuple[int, ...]) -> str:
    """Return a release as a version, such as `3.5.0`."""
    return ".".join(map(str, release))


def select_required(pins: Pins) -> Pins:
    """Return the pins of one model that must be installed exactly. It also works with other versions of the rest."""
    required = set(_UNSTABLE_PICKLES)
    if not _TIED_TO_PYTHON.isdisjoint(to_versions(pins)):
        required.add(PYTHON)
    return tuple(pin for pin in pins if split_pin(pin)[0] in required)


def parse_requirements(text: str) -> tuple[Pins, list[int]]:
    """Return the pins of a requirements.txt, and the numbers of the lines that hold anything else."""
    pins: list[str] = []
    ignored_lines = []
    for number, line in enumerate(text.splitlines(), start=1):
        requirement = line.partition("#")[0].strip()
        name, version = split_pin(requirement)
        parsed = make_pins({name.strip(): version.strip()})
        pins += parsed
        if requirement and not parsed:
            ignored_lines.append(number)
    return tuple(pins), ignored_lines
