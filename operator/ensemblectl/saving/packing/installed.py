"""The installed distributions: their modules, their requirements and their origins."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

from packaging.requirements import InvalidRequirement, Requirement

from ensemble_runtime.config.pins import MAX_PINS, Pins, make_pins, normalize_name, select_required
from ensemblectl.cluster.push.images.needs import read_image_versions
from ensemblectl.running.local.training.requirements import PROJECT

_INDEX_HOSTS = re.compile(r"files\.pythonhosted\.org|download[\w-]*\.pytorch\.org")
_SYSTEM_INSTALLERS = ("conda", "debian", "rpm")


@cache
def list_image_packages(variant: str) -> frozenset[str]:
    """Return the names of the packages in one of the chart's images."""
    return frozenset(read_image_versions(variant))


@dataclass(frozen=True)
class Package:
    """An installed distribution, under the name that pins use."""

    name: str
    distribution: metadata.Distribution

    @cached_property
    def root(self) -> Path:
        """The folder that has its metadata."""
        return Path(str(self.distribution.locate_file(""))).absolute()

    @cached_property
    def _origin(self) -> dict[str, Any]:
        return dict(json.loads(self.distribution.read_text("direct_url.json") or "{}"))

    @cached_property
    def project(self) -> Path | None:
        """The source folder of an editable installation."""
        if self._origin.get("dir_info", {}).get("editable"):
            return Path(url2pathname(urlsplit(self._origin["url"]).path))
        is_in_source = self.distribution.read_text("RECORD") is None and not self.root.name.endswith("-packages")
        return self.root if is_in_source else None  # as after `setup.py develop`

    @cached_property
    def is_from_index(self) -> bool:
        """Whether it was installed by its name, and not from a path, a URL or a repository."""
        if not self._origin:
            return self.project is None
        if _INDEX_HOSTS.fullmatch(urlsplit(self._origin["url"]).hostname or ""):
            return True
        installer = (self.distribution.read_text("INSTALLER") or "").strip()
        return installer in _SYSTEM_INSTALLERS or self._is_from_conda()

    def _is_from_conda(self) -> bool:
        """A conda package records the folder in which it was built, and some name pip as their installer."""
        return re.search(r"/(conda-bld|build_artifacts|croot|rattler-build_[^/]+)/", self._origin["url"]) is not None

    @cached_property
    def is_local(self) -> bool:
        """Whether it travels as a wheel. A vendor's build of a library in our images needs that vendor's system."""
        if self.is_from_index:
            return False
        is_compiled = "-none-any" not in (self.distribution.read_text("WHEEL") or "-none-any")
        return not (is_compiled and self.name in list_image_packages("full"))

    @cached_property
    def modules(self) -> frozenset[str]:
        """The names of its top-level modules."""
        names = set((self.distribution.read_text("top_level.txt") or "").split())
        record = self.distribution.read_text("RECORD") or ""
        names.update(re.findall(r"^(\w+)(?:[./][^,\n]*)?\.(?:py|so|pyd),", record, re.MULTILINE))
        if self.project is not None and self.distribution.read_text("top_level.txt") is None:
            names.add(self.name.replace("-", "_"))
            for pattern in ("*/__init__.py", "src/*/__init__.py", "python/*/__init__.py"):
                names.update(path.parent.name for path in self.project.glob(pattern))
            names.discard("tests")
        return frozenset(name for name in names if not name.startswith("__"))

    @cached_property
    def requirements(self) -> list[Requirement]:
        """Those of all its extras and platforms."""
        requirements = []
        for line in self.distribution.requires or ():
            with suppress(InvalidRequirement):  # old installers accepted more
                requirements.append(Requirement(line))
        return requirements

    def has_module(self, module: str) -> bool:
        """Return whether it has installed the file of this very module, and not just its namespace."""
        path = re.escape(module.replace(".", "/"))
        record = self.distribution.read_text("RECORD")
        if record is None or self.project is not None:  # its files are not listed
            return True
        return re.search(rf"^{path}(/__init__)?\.", record, re.MULTILINE) is not None


class Installation:
    """The packages that this interpreter can import, without this project."""

    def __init__(self, packages: Mapping[str, Package]) -> None:
        self.packages = packages

    @cached_property
    def _providers(self) -> dict[str, list[Package]]:
        """By top-level module. It needs the file list of every package, which is slow to search."""
        providers: dict[str, list[Package]] = {}
        for package in self.packages.values():
            for module in package.modules:
                providers.setdefault(module, []).append(package)
        return providers

    def find_editable_packages(self, module: str, path: Path) -> list[Package]:
        """Return the editable packages that provide a module from some path in their source folders."""
        packages = []
        for package in self.packages.values():
            is_in_source = package.project is not None and path.is_relative_to(package.project)
            if is_in_source and module.partition(".")[0] in package.modules:
                packages.append(package)
        return packages

    def find_packages(self, modules: Iterable[str]) -> set[str]:
        """Return the packages that provide these modules."""
        names: set[str] = set()
        for module in modules:
            providers = self._providers.get(module.partition(".")[0], [])
            if len(providers) > 1:  # a namespace, such as `google`
                providers = [package for package in providers if package.has_module(module)]
            names.update(package.name for package in providers)
        return names

    def add_requirements(self, names: Iterable[str]) -> set[str]:
        """Return the installed ones of these packages, and of all that an installer would add to them."""
        pending = [(name, "") for name in names]
        visited = set()
        while pending:
            name, extra = pending.pop()
            if name not in self.packages or (name, extra) in visited:
                continue
            visited.add((name, extra))
            for requirement in self.packages[name].requirements:
                if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                    pending += [(normalize_name(requirement.name), wanted) for wanted in ("", *requirement.extras)]
        return {name for name, _ in visited}

    def list_other_modules(self, names: set[str]) -> set[str]:
        """Return the top-level modules that only other packages than these provide."""
        modules = set(self._providers) - sys.stdlib_module_names
        for name in names:
            modules -= self.packages[name].modules
        return modules

    def pin(self, names: Iterable[str]) -> Pins:
        """Return the pins of those packages that an index may be asked for."""
        packages = [self.packages[name] for name in names]
        return make_pins({package.name: package.distribution.version for package in packages if not package.is_local})


def limit_pins(pins: Pins) -> Pins:
    """Return as many pins as a manifest can hold: the required ones, and then the first."""
    by_priority = dict.fromkeys((*select_required(pins), *pins))
    return tuple(sorted(list(by_priority)[:MAX_PINS]))


def read_installation() -> Installation:
    """Return the current packages. A notebook may install some between two calls."""
    stamps = []
    for folder in sys.path:
        stamps += [(path, path.lstat().st_mtime_ns) for path in sorted(Path(folder).glob("*.*-info"))]
    return _read_installation(tuple(stamps))


@lru_cache(maxsize=1)
def _read_installation(stamps: tuple[tuple[Path, int], ...]) -> Installation:
    packages: dict[str, Package] = {}
    # A build leaves an egg-info in its source folder, which must not hide the installed package.
    for path, _ in sorted(stamps, key=lambda stamp: stamp[0].suffix != ".dist-info"):
        name = normalize_name(path.stem.partition("-")[0])
        if name != PROJECT and not path.name.startswith("~"):  # the remains of an interrupted pip
            packages.setdefault(name, Package(name, metadata.Distribution.at(path.absolute())))
    return Installation(packages)
