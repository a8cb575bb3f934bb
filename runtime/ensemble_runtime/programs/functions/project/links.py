"""Connects a new private copy to the unstored paths that `save` has seen the project use; see `kept_files`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

from ensemble_runtime.programs.functions.process.surroundings import ANY_FILE, Surroundings, describe_unkept_path
from ensemble_runtime.programs.functions.project.index import ProjectIndex
from ensemble_runtime.programs.functions.project.kept_files import KeptFiles, Places, link_file, link_folder
from ensemble_runtime.programs.functions.project.private_copy import locate
from ensemble_runtime.programs.functions.project.scratch import request_sweep
from ensemble_runtime.util.filesystems import can_write


class Links:
    """The decisions of one replica. Paths are those of the machine of `save`."""

    def __init__(self, index: ProjectIndex, surroundings: Surroundings) -> None:
        """Create the folders of the written paths.

        Raises:
            ModelUnavailableError: A server has no lasting place for a written path.
        """
        self._index = index
        self._surroundings = surroundings
        self._project = Path(index.folder or index.entry.working_folder)
        self._kept = list(filter(self._can_keep, surroundings.written)) if surroundings.is_serving else []
        unkept = [path for path in surroundings.written if path not in self._kept]
        if unkept and surroundings.is_serving and not surroundings.may_lose:
            raise describe_unkept_path(unkept[0])
        self._unkept = unkept
        self._outside = sorted(set(self._choose_outside_links()))

    def follow_writes(self, root: Path) -> None:
        """In a server, also keep the files that this process writes although the sample has not."""
        if not self._surroundings.is_serving:
            return
        stored_times = {file.path: file.modified_ns for file in self._index.files}
        places = self._describe_places(root)
        KeptFiles(places, may_lose=self._surroundings.may_lose, stored_times=stored_times).install()

    def _describe_places(self, root: Path) -> Places:
        caches = []
        for name, path in self._index.locations.items():
            is_cache_variable = name.endswith(("_HOME", "_CACHE"))
            if is_cache_variable and path and not self._project.is_relative_to(path):
                caches.append(path)
        declared = [str(self._project / path) for path in self._surroundings.written]
        return Places(str(root), str(self._project), self._surroundings.folder, declared, caches)

    def exempt_from_relocation(self) -> ProjectIndex:
        """Return the index with which texts and variables keep naming the linked paths as they are."""
        relocated = [path for path in self._index.relocated if not any(map(Path(path).is_relative_to, self._outside))]
        return self._index.model_copy(update={"relocated": tuple(relocated)})

    def list_shared_folders(self) -> list[Path]:
        """Return the folders in which other replicas and versions write the same files."""
        return sorted({self._find_sample_file(path).parent.resolve() for path in self._kept})

    def create(self, root: Path) -> None:
        """Add the links to a copy that has its stored files."""
        for path in self._outside:
            is_below_link = any(parent in self._outside for parent in path.parents)
            if not is_below_link:
                link_file(locate(root, str(path)), path)
        for name in self._unkept:
            self._prepare_unkept_path(root, name)

        if self._surroundings.is_serving:
            request_sweep(self._describe_places(root))
            self._link_project_files(root)

    def _link_project_files(self, root: Path) -> None:
        folder = self._surroundings.folder
        if folder is None:
            return
        for name in self._kept:
            is_project_file = not name.startswith("/") and not name.endswith("/")
            if is_project_file:
                link_file(locate(root, str(self._project / name)), Path(folder, name))
        if Path(folder).is_dir():
            link_folder(locate(root, str(self._project)), Path(folder))

    def _find_sample_file(self, name: str) -> Path:
        """Return the lasting place of a written file, or of some file in a written folder."""
        return Path(self._surroundings.folder or "", name, ANY_FILE if name.endswith("/") else "")

    def _can_keep(self, name: str) -> bool:
        has_place = name.startswith("/") or self._surroundings.folder is not None
        return has_place and can_write(self._find_sample_file(name))

    def _choose_outside_links(self) -> Iterator[Path]:
        """A link to a file's folder also covers the files beside it, such as that of the next day."""
        index = self._index
        unkept = [self._project / name for name in self._unkept]
        names = [*(file.path for file in index.files), *index.listings, *index.left_out, index.locations.get("HOME")]
        occupied = {self._project, Path(index.entry.working_folder), *unkept, *map(Path, filter(None, names))}
        for path in list(occupied):
            if path.parent not in occupied:
                occupied.update(path.parents)
        for name in (*self._surroundings.external, *self._kept):
            path = Path(name)
            if not path.is_absolute() or path in occupied:
                continue
            has_free_folder = path.parent not in occupied and not name.endswith("/")
            yield path.parent if has_free_folder else path

    def _prepare_unkept_path(self, root: Path, name: str) -> None:
        """Such a path stays in the copy. If the code also reads it, it begins with the real content."""
        original = self._project / name
        path = locate(root, str(original))
        (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
        if name not in self._surroundings.external:
            return
        if name in self._surroundings.contents:
            path.write_bytes(self._surroundings.contents[name])
            return
        for suffix in ("", "-wal"):  # SQLite keeps its latest rows in the second file
            if Path(name + suffix).is_file():
                shutil.copyfile(name + suffix, f"{path}{suffix}")
