"""Run with the previous release's source: parses the pods on stdin as its runtime would, and prints its schemas."""

import json
import sys

from ensemble_runtime.__main__ import _build_parser
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.config.transforms.registry import load_options_class
from ensemble_runtime.config.updates import Update
from ensemble_runtime.partition.report import PartitionRequest
from ensemble_runtime.profiling.profiler import FetchRequest, ProfileRequest

DOCUMENTS = {
    "_serve": RuntimeConfig,
    "_fetch": FetchRequest,
    "_profile": ProfileRequest,
    "_profile_transforms": TransformProfileRequest,
    "_partition": PartitionRequest,
}

request = json.load(sys.stdin)
commands = set()
for pod in request["pods"]:
    if pod["update"]:
        Update.parse(pod["update"].encode())
    for arguments in pod["commands"]:
        options = _build_parser().parse_args(arguments)
        commands.add(options.command.__name__)
        if hasattr(options, "document"):
            DOCUMENTS[options.command.__name__].model_validate_json(pod["files"][options.document.name])

models = [RuntimeConfig, Update, *map(load_options_class, request["transforms"])]
schemas = {model.__name__: model.model_json_schema() for model in models}
json.dump({"commands": sorted(commands), "schemas": schemas}, sys.stdout)
