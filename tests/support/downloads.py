"""Fills the caches that the tests of a suite need, before they start in an enclosure without a network.

`python tests/support/downloads.py SUITE` does nothing for what is cached. A test that downloads something
calls a function that caches it, and that function is listed here.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from support import autogluon_predictors, built_images, selection, third_party
from support.gpu import real_provider
from support.hub_models import provide_distilbert
from support.nnunet.folders import provide_nnunet, provide_two_folds
from support.testbed import add_ons, enclosure, images
from support.yolo.models import provide_exports, provide_folds, provide_python

Providers = Mapping[str, Callable[[], object]]


def provide_image(image: images.Image) -> None:
    """Build a further image, if this machine can run real nodes."""
    if enclosure.missing() is None:
        images.provide_derived(image)


def provide_for_go(provide: Callable[[], object]) -> None:
    """Provide something from a Go module, if this machine has Go."""
    if shutil.which("go") is not None:
        provide()


SYSTEM: Providers = {
    # Training needs no network, but CI has an idle core for it during the static checks.
    "autogluon": partial(autogluon_predictors.provide_predictor, "multiclass"),
    # Trained models outlive the environments, which depend on the interpreter and on the locked packages.
    "nnunet-environment": provide_nnunet,
    "nnunet": provide_two_folds,
    "ultralytics-environment": provide_python,
    "ultralytics": provide_folds,
    "distilbert": provide_distilbert,
    "onnxruntime-gpu": real_provider.provide_wheel,
    "gateway-api": partial(provide_for_go, add_ons.provide_gateway_api),
    "kserve": third_party.provide_kserve,
    "ocr-models": third_party.provide_ocr_models,
}
"""For `make test-integration`, and so for CI, which starts with empty caches."""

USED_THROUGH = {"onnxruntime-gpu": "support.gpu", "gateway-api": "run_traefik"}
"""Only test files that contain this text need the download. The README's comparisons need the rest of `SYSTEM`."""

SLOW: Providers = {
    "autogluon": autogluon_predictors.provide_autogluon,
    "nnunet": provide_nnunet,
    "ultralytics-environment": provide_python,
    "ultralytics": provide_exports,
    "distilbert": provide_distilbert,
    "onnxruntime-gpu": real_provider.provide_wheel,
    "onnxruntime-gpu-cuda12": partial(real_provider.provide_wheel, "cuda12"),
    "ray": third_party.provide_ray,
    "gcsfs": third_party.provide_gcsfs,
    "polars": third_party.provide_polars,
    "spark": third_party.provide_spark,
    "mlflow": third_party.provide_mlflow,
    "mlflow-server": third_party.provide_mlflow_server,
    "shap": third_party.provide_shap,
    "torch-libraries": third_party.provide_torch_libraries,
    "keras-2": third_party.provide_keras_2,
    "azurite": third_party.provide_azurite,
    "gcs": third_party.provide_gcs,
    "go-client": third_party.provide_go_client,
    "node-client": third_party.provide_node_client,
    "perf-analyzer": third_party.provide_perf_analyzer,
    "keda": partial(provide_for_go, add_ons.provide_keda),
    "ocr-models": third_party.provide_ocr_models,
    "old-runtime": third_party.provide_old_runtime,
    "old-runtime-image": partial(provide_image, images.OLDEST_RUNTIME),
    "autogluon-image": partial(built_images.provide_layers, built_images.PREDICTOR),
    "sklearn-image": partial(built_images.provide_layers, built_images.PIPELINE),
    "notebook-image": partial(built_images.provide_layers, built_images.NOTEBOOK),
    "readme-image": partial(built_images.provide_layers, built_images.WHALES, built_images.LAZY_PACKAGE),
}
"""For `make test-slow`."""

FULL_IMAGE: Providers = {
    "nnunet": provide_nnunet,
    "nnunet-image": partial(provide_image, images.with_extra("nnunet")),
}
"""For the tests of the large images, in the files `slow_*.py`."""

SUITES = {
    "system": SYSTEM,
    "slow": SLOW,
    "full-image": FULL_IMAGE,
}


def list_needed(providers: Providers, sources: Iterable[str]) -> list[str]:
    """Return the names of the providers that test files with these sources may need."""
    text = "\n".join(sources)
    unused = {name for name, sign in USED_THROUGH.items() if sign not in text}
    return [name for name in providers if name not in unused]


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("names", nargs="*", metavar="NAME", help="provide only these (default: all of the suite)")
    parser.add_argument("--selection", choices=selection.PARTS, default="all", help="provide only for these test files")
    options = parser.parse_args()
    providers = SUITES[options.suite]
    for name in options.names:
        if name not in providers:
            parser.error(f"got '{name}', expected one of {', '.join(providers)}")
    files = selection.read_selection(selection.ROOT).list_files(options.selection)
    sources = [(selection.ROOT / file).read_text() for file in files]
    for name in options.names or list_needed(providers, sources):
        print(f"providing {name} ...", flush=True)
        providers[name]()


if __name__ == "__main__":
    main()
