"""What is made sure of before any process is started: the tokens, the model files."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.combine.rules.stacking import COMBINATION_MODEL
from ensemble_runtime.config import DeviceKind, Rule, RuntimeConfig
from ensemble_runtime.storage.cache import FetchedModel, fetch, fetch_member
from ensemble_runtime.workers.remote.wire import read_authorization


def check_tokens(config: RuntimeConfig) -> None:
    """Find out now that the shards' token cannot be read, and not when it is needed."""
    for file in [remote.token_file for remote in config.remotes] + ([config.shard.token_file] if config.shard else []):
        read_authorization(file)


def fetch_models(config: RuntimeConfig, cache: Path) -> dict[str, FetchedModel]:
    """Fetch and check every model that a real device will load."""
    real = {device.name for device in config.devices if device.kind is not DeviceKind.SIMULATED}
    needed = {cell.member for cell in config.cells if cell.device in real}
    models = {m.name: fetch_member(m, cache) for m in config.members if m.name in needed}
    if config.combination.rule is Rule.STACKING and config.combination.model is not None:
        models[COMBINATION_MODEL] = fetch(config.combination.model, cache)
    return models
