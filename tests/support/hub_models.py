"""Published Hugging Face models for tests that run without a network. They are kept in `~/.cache/ensembles`."""

from __future__ import annotations

import fcntl
from pathlib import Path

from support.environments import CACHE
from support.testbed import enclosure

DISTILBERT = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
_FILES = ["config.json", "model.safetensors", "tokenizer_config.json", "vocab.txt"]
"""The repository also has the same weights in other formats."""


def provide_distilbert() -> Path:
    """Return a folder with the published sentiment classifier. The first call downloads it."""
    folder = CACHE.parent / "models" / "distilbert-sst-2"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if folder.exists():
            return folder
        if enclosure.inside():
            raise RuntimeError(
                f"{DISTILBERT} is not cached, and there is no network; run tests/support/downloads.py system"
            )
        from huggingface_hub import snapshot_download

        unfinished = folder.with_suffix(".unfinished")
        snapshot_download(DISTILBERT, local_dir=unfinished, allow_patterns=_FILES)
        return unfinished.rename(folder)
