"""Loads the `predict` of release 0.8.0, whose pickle has a proxy in the place of each model of the file `originals`.

Later releases pickle the models with the function, and have their digests in the function's layout.
"""

from __future__ import annotations

import json
import pickle
import sys
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, ClassVar

FindClass = Callable[[str, str], Any]

_ORIGINALS_ROLE = "originals"
_CREATE_PROXY = ("ensemble_runtime.functions.predict.proxies", "create_proxy")
_load_any_state: Callable[[Any], None] = pickle._Unpickler.dispatch[pickle.BUILD[0]]


@dataclass(frozen=True)
class Loaders:
    """Today's code for loading an archive, which this package cannot import."""

    find_class: Callable[[str, str, FindClass], Any]
    """Resolves a stored name, given the unpickler's own method."""
    read_objects: Callable[[zipfile.Path, bool], Mapping[str, Any]]
    """Returns the objects in a folder of an archive, given whether their 16-bit floats are widened."""


def has_proxies(layout: bytes) -> bool:
    """Return whether an archive with this stored layout needs `load_with_models`."""
    predict = json.loads(layout).get("predict")
    return predict is not None and not predict.get("digests")


def migrate_layout(layout: bytes, files: Mapping[str, Path]) -> bytes:
    """Return the layout of a function, with what was stored beside its models. `files` are those of its transform."""
    if not has_proxies(layout):
        return layout
    with _open_originals(files) as archive:
        models = [model_layout for _, model_layout in _list_models(archive).values()]
    digests: dict[str, str] = {}
    for model in models:
        digests |= model["digests"]
    document = json.loads(layout)
    document["predict"]["digests"] = digests
    document["predict"]["widens_halves"] = any(model.get("widens_halves") for model in models)
    return json.dumps(document).encode()


def load_with_models(file: IO[bytes], files: Mapping[str, Path], loaders: Loaders) -> dict[str, Any]:
    """Return the objects of a function's pickle, with its models in the place of their proxies."""
    with _open_originals(files) as archive:
        unpickler = _ProxyUnpickler(file, archive, loaders)
        objects = unpickler.load()
    unpickler.add_modules(objects["modules"])
    return {**objects, "models": unpickler.models, "modules": unpickler.modules}


def _open_originals(files: Mapping[str, Path]) -> zipfile.ZipFile:
    if _ORIGINALS_ROLE not in files:
        raise ValueError(f"the function needs its models; restore the file `{_ORIGINALS_ROLE}`")
    return zipfile.ZipFile(files[_ORIGINALS_ROLE])


def _list_models(archive: zipfile.ZipFile) -> dict[str, tuple[zipfile.Path, dict[str, Any]]]:
    """Return the folder and the layout of each model, by its name."""
    models = {}
    for folder in zipfile.Path(archive).iterdir():
        layout = json.loads((folder / "layout.json").read_bytes())
        models[layout["name"]] = folder, layout
    return models


class _ProxyUnpickler(pickle._Unpickler):
    """Puts the models in the place of their proxies. The unpickler in C cannot skip the state of an object."""

    dispatch: ClassVar[dict[int, Any]] = pickle._Unpickler.dispatch.copy()
    stack: list[Any]

    def __init__(self, file: IO[bytes], originals: zipfile.ZipFile, loaders: Loaders) -> None:
        super().__init__(file)
        self.models: dict[str, Any] = {}
        self.modules: dict[str, Any] = {}
        """The user's modules of all pickles."""
        self._stored = _list_models(originals)
        self._loaders = loaders

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == _CREATE_PROXY:
            return self._load_model
        return self._loaders.find_class(module, name, super().find_class)

    def add_modules(self, modules: Mapping[str, Any]) -> None:
        """Merge the user's modules. Each pickle has only those of their attributes that its own code names."""
        for name, module in modules.items():
            shared = self.modules.setdefault(name, module)
            vars(shared).update(vars(module) | vars(shared))

    def _load_model(self, name: str, model_class: type, *_: object) -> Any:
        if name in self.models:
            return self.models[name]
        folder, layout = self._stored[name]
        objects = self._loaders.read_objects(folder, layout.get("widens_halves", False))
        self.add_modules(objects["modules"])
        sys.modules.update(self.modules)

        model = objects["model"]
        # Each pickle has its own copy of a user's class, and the function may test for that.
        is_copy = type(model) is not model_class and type(model).__qualname__ == model_class.__qualname__
        if is_copy:
            model.__class__ = model_class
        self.models[name] = model
        return model

    def _load_state(self) -> None:
        """A proxy's state has copies of attributes, which the model has itself."""
        *_, target, state = self.stack
        if not any(target is model for model in self.models.values()):
            _load_any_state(self)
            return
        self.stack.pop()
        for name, value in state.items():
            if value is target:  # the `module` of a DataParallel, which the original has lost
                vars(target).setdefault(name, value)

    dispatch[pickle.BUILD[0]] = _load_state
