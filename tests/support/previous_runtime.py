"""Run with the previous release's source: parses the pods on stdin as its runtime would, and prints its schemas."""

import json
import sys

from ensemble_runtime.__main__ import _build_parser
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.config.transforms.registry import load_options_class

request = json.load(sys.stdin)
if request["release"] == 9:
    from ensemble_runtime.commands.model_files import FetchRequest
    from ensemble_runtime.commands.profiling import PartitionRequest, ProfileRequest
    from ensemble_runtime.config.updates import Update
else:
    from ensemble_runtime.commands.messages.fetch import FetchRequest
    from ensemble_runtime.commands.messages.profiling import PartitionRequest, ProfileRequest
    from ensemble_runtime.config.rollouts.updates import Update

parser = _build_parser("serve")  # without the plug-ins, whose entry points are those of the checkout

DOCUMENTS = {
    "serve": RuntimeConfig,
    "fetch": FetchRequest,
    "profile": ProfileRequest,
    "fetch-updates": RuntimeConfig,
    "profile-transforms": TransformProfileRequest,
    "partition": PartitionRequest,
}

commands = set()
for pod in request["pods"]:
    if pod["update"]:
        Update.parse(pod["update"].encode())
    for arguments in pod["commands"]:
        options = parser.parse_args(arguments)
        command = next(word for word in arguments if word in (*DOCUMENTS, "upload"))
        commands.add(command)
        if hasattr(options, "document"):
            DOCUMENTS[command].model_validate_json(pod["files"][options.document.name])

models = [RuntimeConfig, Update, *map(load_options_class, request["transforms"])]
schemas = {model.__name__: model.model_json_schema() for model in models}
json.dump({"commands": sorted(commands), "schemas": schemas}, sys.stdout)
