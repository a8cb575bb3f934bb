"""Loads a program in a process with a GPU, and keeps only some of its modules there.

The program loads its modules itself, so they have the dtypes and the memory format that it gives them on a GPU. Its
stored records then show how it calls them there, even if `save` had no GPU. A program with side effects runs no
record, and the calls that `save` has seen stand in.
"""

from __future__ import annotations

import gc
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from ensemble_runtime.checks.samples import REPLICA_REQUESTS, read_samples
from ensemble_runtime.config import Member
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, verified_path
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.devices.torch_placement import list_tensors, move_module
from ensemble_runtime.models.modules.conventions import Convention, has_gpu_weights
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree, flatten
from ensemble_runtime.programs.functions.layout import ModuleLayout
from ensemble_runtime.programs.functions.predict.methods import Method
from ensemble_runtime.programs.functions.predict.modules import LoadedModule
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.project.entry import start_project_app
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.registry import load_chain
from ensemble_runtime.programs.verification.replay import Replay

_MIN_RECORDS = 2
_MAX_EXAMPLES = 4
GPU = torch.device("cuda")


@dataclass
class HostedModule:
    """A module on this process's GPU, and the way to call it."""

    loaded: LoadedModule
    convention: Convention
    examples: list[Tree] = field(default_factory=list)
    """Its calls in the stored records, on the CPU."""

    @property
    def weight_bytes(self) -> int:
        """The memory of the module's tensors."""
        return sum(tensor.nbytes for tensor in list_tensors(self.loaded.module))

    def describe_architecture(self) -> Hashable:
        """Return what is equal for folds, which take the same time."""
        module = self.loaded.module
        weights = [(tensor.shape, tensor.dtype) for tensor in module.parameters()]
        return *map(type, module.modules()), *weights, self.convention, self.loaded.layout.example

    def create_runner(self, member: Member, max_rows: int) -> ModuleRunner:
        """Return a runner without any graph."""
        convention = self.convention.with_precision(member.precision, self.loaded.module)
        return ModuleRunner(member.name, self.loaded.module, self.loaded.own_method, convention, GPU, max_rows)

    def list_examples(self) -> list[Tree]:
        """Return arguments for the warm-up. The first has the largest shapes that `save` has seen."""
        saved = make_example(self.loaded.layout)
        if not self.examples:
            return [saved]
        largest = max(self.examples, key=_count_values)
        is_saved_larger = largest.skeleton == saved.skeleton and _count_values(saved) > _count_values(largest)
        return [saved if is_saved_larger else largest, *self.examples]


def _count_values(arguments: Tree) -> int:
    return sum(tensor.numel() for tensor in arguments.tensors)


def make_example(layout: ModuleLayout) -> Tree:
    """Return the arguments of a module's largest call, filled with ones, which are valid indices and masks."""
    tensors = []
    for index, (shape, name) in enumerate(zip(layout.example.shapes, layout.convention.dtypes, strict=True)):
        tensor = torch.ones(shape, dtype=getattr(torch, name))
        is_channels_last = index in layout.example.channels_last
        tensors.append(tensor.contiguous(memory_format=torch.channels_last) if is_channels_last else tensor)
    return Tree(layout.example.skeleton, tensors)


def load_modules(
    ensemble: Transformable, files: Mapping[str, FetchedModel], members: Collection[str]
) -> dict[str, HostedModule]:
    """Return the modules of some members. The process has been bound to its GPU.

    Raises:
        EnsembleError: The program cannot be loaded there, or does not load one of these modules.
    """
    return host_modules(load_chain(ensemble, files, device=str(GPU)), ensemble, files, members)


def host_modules(
    chain: Chain, ensemble: Transformable, files: Mapping[str, FetchedModel], members: Collection[str]
) -> dict[str, HostedModule]:
    """Like `load_modules`, for a program that has just been loaded on the GPU."""
    (function,) = chain.transforms
    assert isinstance(function, PredictFunction)
    replaced = sorted(function.find_replaced_members(ensemble).intersection(members))
    if replaced:
        remedy = "save the ensemble again, or remove the member from the option `modules`"
        raise ModelInvalidError(f"member '{replaced[0]}': its file is not that of the program's module; {remedy}")
    if not function.modules.loaded.keys() >= set(members):
        with function.apply_placement():
            start_project_app()
        function.attach_loaded_models()

    observer = _CallObserver(members)
    if SAMPLES_KEY in files and not function.options.side_effects:
        function.modules.handler = observer.call_module
        observer.run_stored_records(chain, files[SAMPLES_KEY])
        function.modules.handler = None
    # Its search would take seconds for each batch size, and only chooses among kernels that compute the same.
    torch.backends.cudnn.benchmark = False

    hosted = {member: observer.hosted.get(member) or _find_uncalled(function, member) for member in members}
    _keep_only(list(hosted.values()), function)
    return hosted


def _find_uncalled(function: PredictFunction, member: str) -> HostedModule:
    loaded = function.modules.loaded.get(member)
    if loaded is None:
        raise ModelInvalidError(
            f"member '{member}': on this GPU, the program has not loaded the module that `save` has seen; save it "
            "again on a GPU, or remove the member from the option `modules`"
        )
    return HostedModule(loaded, loaded.layout.convention)


def _keep_only(hosted: Sequence[HostedModule], function: PredictFunction) -> None:
    """Move the other modules off the GPU, apart from the layers that they share with these."""
    for each in hosted:
        if not has_gpu_weights(each.loaded.module):  # the program was written for a CPU
            move_module(each.loaded.module, GPU)
        each.loaded.module.eval()
    kept = {id(tensor) for each in hosted for tensor in list_tensors(each.loaded.module)}
    for loaded in function.modules.loaded.values():
        for tensor in list_tensors(loaded.module):
            if id(tensor) not in kept:
                tensor.data = tensor.data.cpu()
    gc.collect()
    torch.cuda.empty_cache()


class _CallObserver:
    """Records the calls of some members, and runs each on its own method."""

    def __init__(self, members: Collection[str]) -> None:
        self.hosted: dict[str, HostedModule] = {}
        self._members = members

    def run_stored_records(self, chain: Chain, samples_file: FetchedModel) -> None:
        """Run records until each module has had a call. The workers' check reports one that fails."""
        samples = read_samples(verified_path(samples_file), REPLICA_REQUESTS)
        for count, request in enumerate(samples.list_real_requests()):
            if count >= _MIN_RECORDS and len(self.hosted) == len(self._members):
                return
            torch.backends.cudnn.benchmark = False  # see `load_modules`
            Replay(chain, request).run()

    def call_module(self, loaded: LoadedModule, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        member = loaded.layout.member
        if member in self._members:
            arguments = flatten((args, kwargs))
            convention = Convention.observe(loaded.module, arguments.tensors)
            hosted = self.hosted.setdefault(member, HostedModule(loaded, convention))
            if convention.autocast != hosted.convention.autocast:  # a worker's call would not show which one it is
                hosted.convention = hosted.convention.model_copy(update={"autocast": None})
            if len(hosted.examples) < _MAX_EXAMPLES:
                copies = [tensor.to("cpu", copy=True) for tensor in arguments.tensors]
                hosted.examples.append(arguments.with_tensors(copies))
        return own(*args, **kwargs)
