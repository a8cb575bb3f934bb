"""Loads a transform that the user wrote as a Python class. The manifest's `allowCode` has permitted that."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.python import PythonOptions
from ensemble_runtime.models.backends.python import instantiate_class
from ensemble_runtime.programs.transforms.base import TransformContext


def load_user_transform(options: PythonOptions, context: TransformContext) -> Any:
    """Run the file `code`, and return an instance of its class.

    While the constructor runs, `context.files["folder"]` is the extracted archive.
    """

    def create(transform_class: Any, folder: Path) -> Any:
        return transform_class(options, replace(context, files={**context.files, "folder": folder}))

    return instantiate_class(context.files["code"], options.class_name, create)
