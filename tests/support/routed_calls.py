"""Routes the calls of a saved `predict` to one engine at a time, without a server, its timing or its samples."""

from collections import Counter
from contextlib import suppress
from dataclasses import replace

import numpy as np

import ensemblectl
from ensemble_runtime.config import Engines
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel
from ensemble_runtime.models.engines.registry import ENGINES, load_engine
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members.loader import load_bare_reference
from ensemble_runtime.programs.functions.predict.router import Router
from ensemble_runtime.programs.functions.predict.routes import list_routes
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.tensors.domains import declare_domains
from ensemble_runtime.programs.functions.tensors.rows import RowCodec
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import Members
from ensemblectl.util.manifests.files import read_manifest


def find_outcome(function, *arguments):
    """Return the result of a call, or the type of its exception."""
    try:
        return np.array(function(*arguments), float)
    except Exception as error:
        return type(error)


def assert_same_outcome(actual, expected, context):
    if isinstance(actual, type) or isinstance(expected, type):
        assert actual is expected, context
    else:
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-4, strict=True, err_msg=str(context))


def build_engines(target):
    """Return what each CPU engine makes of a model, under a guard that never samples, and so hides no difference."""
    member = target.member.model_copy(update={"engines": Engines(pin=("*",))})
    target = replace(target, member=member)
    models = {}
    for name in sorted(ENGINES.list_names(), key=lambda name: ".fusion." in name):  # those build on the others
        framework, kind, _ = name.split(".")
        if framework != target.model.framework or kind not in ("cpu", "pipeline", "fusion"):
            continue
        folds = [models.get("trees.pipeline.numpy", target.model)] * 2
        group = FusionGroup([member] * 2, folds, [target.path] * 2, target.inputs, target.outputs, target.device)
        engine = load_engine(name)
        subject = group if kind == "fusion" else target
        with suppress(Exception):  # autotuning skips such an engine too
            if engine.applies(subject) and (model := engine.build(subject)) is not None:
                models[name] = model
    guard = EngineGuard("test", list(models), 1e-4, TuningCache())
    return {name: GuardedModel(model, target.model, guard) for name, model in models.items()}


class OneEngine(Members):
    """Offers every call to one model of a member, within the domain that a server has."""

    runs_side_by_side = False

    def __init__(self, domains, target, model):
        self.outcomes = Counter()
        self._domains = domains
        self._target = target
        self._model = model

    def is_in_domain(self, member, rows, get_argument):
        return self._domains[member].contains(rows, get_argument)

    def count_call(self, member, outcome):
        self.outcomes[outcome] += 1

    def predict(self, call):
        (member,) = call.members
        try:
            outputs = self._model.predict([call.rows[spec.name].astype(spec.numpy) for spec in self._target.inputs])
        except Exception:
            return {}
        names = [format_member_output(spec.name, member) for spec in self._target.outputs]
        return dict(zip(names, outputs, strict=False))


class SavedCalls:
    """The router of a function, and the engines of its members, after `save`."""

    def __init__(self, folder, members, predict, data):
        self.report = ensemblectl.save(folder / "saved", members, predict=predict, data=data, verify=False)
        spec = read_manifest(self.report.manifest).ensemble.spec
        transform = load_chain(spec, fetch_transform_files(spec, folder / "cache")).transforms[0]
        self.layout = transform.layout
        self.domains = declare_domains(self.layout, spec)
        routes = list_routes(self.layout, RowCodec(self.layout, transform.context.parts.inputs, ()))
        self.router = Router(members, routes, {name: ModelState(model) for name, model in members.items()})
        self.targets = {}
        for member in spec.members:
            path = self.report.manifest.parent / "members" / member.model.uri.rpartition("/")[2]
            self.targets[member.name] = load_bare_reference(member, (path, None), spec.inputs, spec.outputs)
        self.engines = {name: build_engines(target) for name, target in self.targets.items()}
