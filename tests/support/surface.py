"""Reads the public surface from the code.

Each line holds a kind, a name and the promise in JSON. The snapshot has the lines that the user docs of the latest
release show. Replace it at a release with `python tests/support/surface.py > tests/unit/surface/released.tsv`.
Between releases, delete a line only together with an upgrade step in the changelog.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import os
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from enum import Enum, EnumType
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Protocol

import typer
import yaml
from pydantic import BaseModel
from pydantic_core import PydanticUndefined

ROOT = Path(__file__).parents[2]
SNAPSHOT = ROOT / "tests" / "unit" / "surface" / "released.tsv"
PLUGINS = "ensemble_runtime.plugins"
EXPORTING_MODULES = (PLUGINS, "ensemblectl", "ensemblectl.plugins", "ensemble_operator.planner")
"""Public through their `__all__`."""
PUBLIC_CLASSES = (
    "ensemble_runtime.config.RuntimeConfig",
    "ensemble_operator.api.ensemble.InferenceEnsemble",
    "ensemble_operator.profiles.profile.Point",
    "ensemble_operator.profiles.profile.Profile",
    "ensemble_operator.inventory.device.Device",
)
NAMED_KINDS = ("command", "option", "config", "transform file", "transform option", "label", "reason", "attribute")
"""The code also has internal names of these kinds, so only those that the user docs show are promised."""
BOUNDS = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "maxLength", "minItems", "maxItems")

Line = tuple[str, str, dict[str, Any]]


def surface() -> Iterator[Line]:
    """Yield the whole public surface."""
    yield from _commands()
    yield from _documents()
    yield from _transforms()
    yield from _endpoints()
    yield from _metrics()
    yield from _words()
    yield from _chart()
    yield from _settings()
    yield from _package()
    yield from _entry_points()
    yield from _base_classes()
    yield from _python_names()


def list_promises() -> Iterator[Line]:
    """Yield the lines of a new snapshot."""
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "design"]
    pages += [ROOT / "README.md", *ROOT.glob("examples/*/README.md"), *ROOT.glob("examples/plugin/**/*.py")]
    text = "\n".join(page.read_text() for page in pages)
    for kind, name, promise in surface():
        if kind not in NAMED_KINDS or is_documented(kind, name, text):
            yield kind, name, promise


def is_documented(kind: str, name: str, text: str) -> bool:
    """Return whether the text of the user docs shows a name."""
    if name.startswith("ensemble-runtime "):  # most of its subcommands are internal, and have common words as names
        program, subcommand, *_ = name.split()
        if not subcommand.startswith("-") and f"{program} {subcommand}" not in text:
            return False
    if kind == "label":
        return name in text
    word = re.split(r"[ .]", name)[-1]
    is_positional = word.startswith("<")
    return is_positional or re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


def _commands() -> Iterator[Line]:
    from ensemble_runtime.__main__ import _build_parser
    from ensemblectl.cli import kubectl, main

    for program, app in (("ensemblectl", main.app), ("kubectl-ensemble", kubectl.app)):
        yield from _click(program, typer.main.get_command(app))
    yield from _argparse("ensemble-runtime", _build_parser())


def _click(name: str, command: Any) -> Iterator[Line]:
    yield "command", name, {}
    position = 0
    for parameter in command.params:
        default = parameter.default
        promise: dict[str, Any] = {"required": parameter.required}
        if isinstance(default, Enum):
            promise |= {"enum": [choice.value for choice in type(default)], "default": default.value}
        elif isinstance(default, (str, int, float, bool)):
            promise["default"] = default
        flags = [*parameter.opts, *parameter.secondary_opts]
        if parameter.param_type_name == "argument":
            flags, position = [f"<{position}>"], position + 1
        for flag in flags:
            yield "option", f"{name} {flag}", promise
    for below, inner in sorted(getattr(command, "commands", {}).items()):
        yield from _click(f"{name} {below}", inner)


def _argparse(name: str, parser: argparse.ArgumentParser) -> Iterator[Line]:
    yield "command", name, {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for below, inner in sorted(action.choices.items()):
                yield from _argparse(f"{name} {below}", inner)
            continue
        for flag in action.option_strings or [f"<{action.dest}>"]:
            yield "option", f"{name} {flag}", {"required": action.required}


def _documents() -> Iterator[Line]:
    from ensemble_operator.api.crd import crds
    from ensemble_runtime.config import RuntimeConfig

    for crd in crds().values():
        kind, version = crd["spec"]["names"]["kind"], crd["spec"]["versions"][0]
        names = [crd["spec"]["names"]["plural"], *crd["spec"]["names"]["shortNames"]]
        promise = {"subresources": sorted(version.get("subresources", ())), "names": names}
        yield "crd", f"{crd['spec']['group']}/{version['name']} {kind}", promise
        yield from _fields("field", kind, version["schema"]["openAPIV3Schema"], {})
        for column in version["additionalPrinterColumns"]:
            yield "column", f"{kind} {column['name']}", {}
    schema = RuntimeConfig.model_json_schema(by_alias=True)
    yield from _fields("config", "RuntimeConfig", schema, schema["$defs"])


def _transforms() -> Iterator[Line]:
    """Yield each type of transform with its files and options, whose types the CRD does not declare."""
    from ensemble_runtime.config.transforms.registry import list_transform_types, load_options_class

    for name in list_transform_types():
        options = load_options_class(name)
        obligations = [f"files.{role}" for role in options.required_files]
        obligations += [f"allowPickle for files.{role}" for role in options.pickled_files]
        if options.runs_code:
            obligations.append("allowCode")
        yield "transform", name, {"obligations": obligations}
        for role in (*options.required_files, *options.optional_files):
            yield "transform file", f"{name}.{role}", {}
        schema = options.model_json_schema(by_alias=True)
        yield from _fields("transform option", name, schema, schema.get("$defs", {}))


def _fields(kind: str, path: str, node: dict[str, Any], defs: dict[str, Any]) -> Iterator[Line]:
    """Every field below a node of a JSON schema, with its types and bounds."""
    for name, inner in node.get("properties", {}).items():
        forms = [_resolved(form, defs) for form in inner.get("anyOf", [inner])]
        promise: dict[str, Any] = {
            "type": sorted({form["type"] for form in forms if "type" in form} - {"null"}),
            "required": name in node.get("required", ()),
        }
        values = [value for form in forms for value in form.get("enum", ())]
        promise |= {"enum": values} if values else {}
        promise |= {"default": inner["default"]} if isinstance(inner.get("default"), (str, int, float, bool)) else {}
        promise |= {bound: form[bound] for form in forms for bound in BOUNDS if bound in form}
        yield kind, f"{path}.{name}", promise
        for form in forms:
            yield from _fields(kind, f"{path}.{name}", form, defs)
            if isinstance(form.get("items"), dict):
                yield from _fields(kind, f"{path}.{name}[]", _resolved(form["items"], defs), defs)
            if isinstance(form.get("additionalProperties"), dict):
                yield from _fields(kind, f"{path}.{name}.*", _resolved(form["additionalProperties"], defs), defs)


def _resolved(node: dict[str, Any], defs: dict[str, Any]) -> dict[str, Any]:
    reference = node.get("$ref") or next((part["$ref"] for part in node.get("allOf", ()) if "$ref" in part), None)
    return {**defs[reference.rpartition("/")[2]], **node} if reference else node


def _endpoints() -> Iterator[Line]:
    from ensemble_runtime.config import Serving
    from ensemble_runtime.server.gateway.http.app import build_app
    from ensemble_runtime.server.gateway.protocol.parser import REQUEST_PARAMETERS, SIGNALS

    config = SimpleNamespace(shard=None, transforms=None, serving=Serving())
    inference: Any = SimpleNamespace(config=config, pipeline=None, clients=None)
    for route in build_app(inference).router.routes():
        assert route.resource is not None
        yield "route", f"{route.method} {route.resource.canonical}", {}
    for parameter in sorted(REQUEST_PARAMETERS):
        yield "parameter", parameter, {}
    for signal in SIGNALS:
        yield "output", f"disagreement.{signal}", {}


def _metrics() -> Iterator[Line]:
    """Yield the runtime's and the operator's metrics with their labels, including the optional ones."""
    from ensemble_operator.controller.metrics import EnsembleState, Metrics
    from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters
    from ensemble_runtime.server.gateway.telemetry.prometheus import EnsembleCollector
    from ensemble_runtime.server.shm.route_table import RouteCounters, RouteTable

    config = SimpleNamespace(name="", version="", serving=SimpleNamespace(prediction_log=True), explanation=True)
    pipeline: Any = SimpleNamespace(config=config, in_flight=0, health=_build_health)
    client: Any = SimpleNamespace(name="client", requests=0, in_flight=0)
    counters = RequestCounters(["member"])
    counters.record_missing(["member"])
    routes = RouteCounters(RouteTable(1), 0)
    routes.record("/route", "GET", 200, 0)
    operator = Metrics()
    operator.request("GET", "pods", 200)
    operator.show_devices({("type", "used"): 1})
    operator.show_ensembles([EnsembleState("namespace", "ensemble", 1, 1, {})])
    for counted in (operator.errors, operator.events, operator.last_event):
        counted.labels("")
    samples = {
        sample.name: sorted(sample.labels)
        for metric in (*EnsembleCollector(pipeline, counters, [client], routes).collect(), *operator.registry.collect())
        for sample in metric.samples
        if not sample.name.endswith("_created")
    }
    for name, labels in samples.items():
        yield "metric", name, {"labels": labels}


def _build_health() -> Any:
    """Return the health of a server that uses every feature with metrics of its own."""
    from ensemble_runtime.server.dispatch.port import Agreement, CellStatus, Health, RemoteStatus, TransformWorkerStatus

    cell = CellStatus("device", "member", 1, "Ready", os.getpid(), 0, 0, 0, 0.0, 0, "")
    cell = replace(cell, engines=("engine",), demoted_engines=("demoted",), verification="Verified")
    cascade: Any = SimpleNamespace(reached=(0,), audited=0, agreeing=0, relaxed=0, widened=0.0)
    return Health(
        ready=True,
        reason="",
        cells=(cell,),
        processes={},
        queue_rows={"member": 0},
        remotes=(RemoteStatus("remote", "", 0, 0, 0, 0, 0),),
        shadows=(Agreement("shadow", 0, 0.0, 0.0),),
        members=(Agreement("member", 0, 0.0, 0.0),),
        cascade=cascade,
        unknown_categories={("member", "column"): 0},
        transform_workers=(TransformWorkerStatus("worker", True, os.getpid(), 0, 0, 0, 0.0, 0),),
    )


def _words() -> Iterator[Line]:
    """Labels, annotations and reasons of conditions, which other programs select by."""
    sources = {path: path.read_text() for path in sorted((ROOT / "operator").rglob("*.py"))}
    marks = {mark for text in sources.values() for mark in re.findall(r'"(?:ensembles\.dev|{GROUP})/([a-z]+)"', text)}
    for mark in sorted(marks):
        yield "label", f"ensembles.dev/{mark}", {}
    said = [text for path, text in sources.items() if "controller" in path.parts]
    for reason in sorted(
        {word for text in said for word in re.findall(r'(?<!TypeVar\()"([A-Z][a-z]+[A-Za-z]*)"', text)}
    ):
        yield "reason", reason, {}


def _chart() -> Iterator[Line]:
    def leaves(path: str, node: Any) -> Iterator[Line]:
        if isinstance(node, dict) and node:
            for name, inner in node.items():
                yield from leaves(f"{path}.{name}" if path else name, inner)
        else:
            yield "value", path, {"default": node}

    yield from leaves("", yaml.safe_load((ROOT / "charts/ensembles/values.yaml").read_text()))


def _settings() -> Iterator[Line]:
    from ensemble_operator.controller.settings import PREFIX, Settings, SettingsError
    from ensemble_runtime import errors
    from ensemblectl import errors as command_errors

    for name, field in Settings.model_fields.items():
        default = {} if field.default is PydanticUndefined else {"default": field.default}
        yield "environment", PREFIX + name.upper(), {"required": field.is_required(), **default}
    for error in [*vars(errors).values(), *vars(command_errors).values(), SettingsError]:
        if isinstance(error, type) and issubclass(error, errors.EnsembleError):
            yield "exit code", error.__name__, {"default": error.exit_code}


def _package() -> Iterator[Line]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (oldest_python,) = re.findall(r">=3\.(\d+)", project["requires-python"])
    yield "python", "3", {"minimum": int(oldest_python)}
    for marker in ROOT.glob("*/*/py.typed"):
        yield "typed", marker.parent.name, {}
    for extra in project["optional-dependencies"]:
        yield "extra", extra, {}
    for script in project["scripts"]:
        yield "script", script, {}


def _entry_points() -> Iterator[Line]:
    """Yield the groups in which plug-ins register, and the names of the built-in implementations."""
    groups = set()
    for source in (*(ROOT / "operator").rglob("*.py"), *(ROOT / "runtime").rglob("*.py")):
        groups.update(re.findall(r'"(ensembles\.[a-z]+)"', source.read_text()))
    groups.discard("ensembles.dev")  # the API group
    for group in sorted(groups):
        yield "entry-point group", group, {}

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for group, names in project["entry-points"].items():
        if group in ("ensembles.commands", "ensembles.hooks"):
            continue  # no manifest or flag names these implementations
        for name in names:
            yield "entry point", f"{group} {name}", {}


def _base_classes() -> Iterator[Line]:
    """Yield the methods that a plug-in must implement. A further method or argument would break released plug-ins."""
    plugins = importlib.import_module(PLUGINS)
    for name in sorted(plugins.__all__):
        base = getattr(plugins, name)
        if not inspect.isclass(base):
            continue
        methods = set(getattr(base, "__abstractmethods__", ()))
        if Protocol in base.__bases__:
            methods.update(method for method in vars(base) if not method.startswith("_"))
        obligations = [_format_method(base, method) for method in sorted(methods)]
        yield "base class", name, {"obligations": obligations}


def _format_method(base: type, name: str) -> str:
    """Return a method's name and parameters, such as `predict(self, inputs)`, or only the name of a property."""
    method = getattr(base, name)
    if not callable(method):
        return name
    return f"{name}({', '.join(inspect.signature(method).parameters)})"


def _python_names() -> Iterator[Line]:
    from ensemble_runtime import errors

    names = list(PUBLIC_CLASSES)
    names += [f"{errors.__name__}.{name}" for name in vars(errors) if name.endswith("Error")]
    for module in EXPORTING_MODULES:
        names += [f"{module}.{name}" for name in sorted(importlib.import_module(module).__all__)]

    for name in names:
        thing = pkgutil.resolve_name(name)
        yield "name", name, _signature(thing)
        if isinstance(thing, type):
            yield from _attributes(name, thing)


def _attributes(path: str, cls: type) -> Iterator[Line]:
    """Yield a class's public attributes, including those that it inherits from the project's classes."""
    names: set[str] = set()
    for base in cls.__mro__:
        if base.__module__.startswith("ensemble"):
            names.update(name for name in vars(base) if not name.startswith("_"))
    for name in sorted(names):
        attribute = inspect.getattr_static(cls, name)
        function = attribute if inspect.isfunction(attribute) else getattr(attribute, "__func__", None)
        yield "attribute", f"{path}.{name}", _signature(function) if function else {}


def _signature(thing: Any) -> dict[str, Any]:
    if isinstance(thing, type) and issubclass(thing, BaseModel):
        return {}  # documents are promised by their fields
    if isinstance(thing, EnumType):
        return {}  # its constructor is Python's, whose signature depends on the version
    try:
        parameters = inspect.signature(thing).parameters.values() if callable(thing) else ()
    except ValueError:
        return {}
    listed = [[one.name, one.kind.name, one.default is not one.empty or "VAR_" in one.kind.name] for one in parameters]
    return {"parameters": listed} if listed else {}


if __name__ == "__main__":
    for one, name, promise in list_promises():
        print(one, name, json.dumps(promise, sort_keys=True, default=str), sep="\t")
