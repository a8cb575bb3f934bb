"""Writes the members of a saved ensemble to files: cross-validation folds, and scikit-learn's voters and stackers."""

from __future__ import annotations

import codecs
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ensemble_runtime.config import MAX_MEMBERS, Rule
from ensemble_runtime.data.versions.files import read_file_versions
from ensemble_runtime.data.versions.installed import describe_mismatch, explain_load_error
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.trees.backend import format_class
from ensemble_runtime.models.backends.trees.modules import import_from
from ensemble_runtime.models.backends.trees.sklearn import is_zip, load_estimator
from ensemblectl.importing.describe.commands import UnpackedEnsemble, UnpackRequest

NamedModels = Sequence[tuple[str, Any]]

_MAX_NAME_LENGTH = 48
_START_BYTES = 4096


def unpack_ensemble(request: UnpackRequest) -> UnpackedEnsemble:
    """Write each member of a saved ensemble into the request's folder.

    Raises:
        ModelInvalidError: The file is damaged, needs the opt-in for pickles, or holds other things than models.
    """
    try:
        with import_from(request.file.parent, None) as finder:
            # The user's modules stay importable until the members have been pickled again.
            ensemble = _unpack(_load(request), request)
    except EnsembleError as error:
        message = explain_load_error(str(error), read_file_versions(request.file))
        raise ModelInvalidError(f"{request.file}: {message}") from error
    if ensemble.files:
        _copy_modules([file for file in finder.files.values() if file], request)
    return ensemble


def _load(request: UnpackRequest) -> Any:
    with request.file.open("rb") as file:
        is_json = file.read(_START_BYTES).removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"{")
    if not (is_json or is_zip(request.file) or request.allow_pickle):
        raise ModelInvalidError("a pickle can run code when it is loaded; if you trust it, pass --allow-pickle")
    try:
        if not is_json:
            return load_estimator(request.file)
        import lightgbm

        return lightgbm.CVBooster().model_from_string(request.file.read_text("utf-8-sig"))
    except (EnsembleError, ModuleNotFoundError):
        raise
    except Exception as error:  # the libraries raise anything for a damaged file
        cause = " ".join(str(error).split())[:200]
        if describe_mismatch(read_file_versions(request.file)):
            raise ModelInvalidError(cause) from error  # an intact pickle can fail in another version
        raise ModelInvalidError(f"truncated or corrupt ({cause}); save or copy the file again") from error


def _unpack(saved: Any, request: UnpackRequest) -> UnpackedEnsemble:
    # A subclass may predict differently, so only the exact types are unpacked.
    kind = f"{type(saved).__module__}.{type(saved).__name__}"
    match kind:
        case "builtins.dict" | "collections.OrderedDict" | "collections.defaultdict":
            folds = [(f"fold-{key}" if isinstance(key, int) else str(key), model) for key, model in saved.items()]
        case "builtins.list":
            folds = [(f"fold-{index}", model) for index, model in enumerate(saved)]
        case "lightgbm.engine.CVBooster":
            folds = [(f"fold-{index}", booster) for index, booster in enumerate(saved.boosters)]
        case "sklearn.ensemble._voting.VotingClassifier" | "sklearn.ensemble._voting.VotingRegressor":
            return _unpack_estimator(saved, request, _find_voting_obstacle)
        case "sklearn.ensemble._stacking.StackingClassifier" | "sklearn.ensemble._stacking.StackingRegressor":
            return _unpack_estimator(saved, request, _find_stacking_obstacle)
        case _:
            return UnpackedEnsemble(obstacle=f"it is a {kind}")
    _check_folds(folds)
    return UnpackedEnsemble(files=_save_models(folds, request))


def _check_folds(folds: NamedModels) -> None:
    """Reject a collection with anything but models, such as a scaler, without which they would predict wrongly."""
    if not 1 <= len(folds) <= MAX_MEMBERS:
        raise ModelInvalidError(f"got {len(folds)} entries, expected 1 to {MAX_MEMBERS} models")
    for name, model in folds:
        if not hasattr(model, "predict"):
            raise ModelInvalidError(
                f"entry '{name[:_MAX_NAME_LENGTH]}' is a {type(model).__name__}, expected only models; save a list "
                "of the models alone, each in a Pipeline with its preprocessing"
            )


def _find_voting_obstacle(voter: Any) -> str:
    """Return why the members of a voter cannot reproduce it, or an empty string."""
    if getattr(voter, "voting", "soft") == "soft":
        return ""
    for model in voter.estimators_:
        # The server votes for the most probable class. An SVC's `predict` may choose another.
        last_step = model[-1] if hasattr(model, "steps") else model
        if not hasattr(model, "predict_proba") or hasattr(last_step, "probA_") or hasattr(last_step, "response_method"):
            return f"the labels of its {type(last_step).__name__} do not follow from probabilities"
    return ""


def _find_stacking_obstacle(stack: Any) -> str:
    """Return why a stack does not fit levels, whose members all have the same output, or an empty string."""
    if stack.passthrough and not hasattr(stack, "feature_names_in_"):
        return "it passes through features that have no names"
    if not hasattr(stack, "classes_"):
        return ""
    if isinstance(stack.classes_, list):
        return "it predicts several labels"
    has_probabilities = set(stack.stack_method_) <= {"predict_proba", "drop"}
    if not has_probabilities or not hasattr(stack.final_estimator_, "predict_proba"):
        return "not all of its estimators return probabilities"
    if hasattr(stack.final_estimator_, "response_method"):
        return "its final estimator has a threshold of its own"
    return ""


def _unpack_estimator(ensemble: Any, request: UnpackRequest, find_obstacle: Callable[[Any], str]) -> UnpackedEnsemble:
    """Unpack one of scikit-learn's voters or stackers."""
    if not hasattr(ensemble, "estimators_"):
        raise ModelInvalidError(f"got a {type(ensemble).__name__} that is not fitted; save it after `fit`")
    obstacle = "other files or `--rule` define the ensemble" if request.only_folds else find_obstacle(ensemble)
    if obstacle:
        return UnpackedEnsemble(obstacle=obstacle)
    classes = [format_class(label) for label in getattr(ensemble, "classes_", ())]
    positions = [str(position) for position in range(len(classes))]
    if classes != positions and set(classes) == set(positions):
        return UnpackedEnsemble(obstacle="its labels could be mistaken for their positions")

    names = [name for name, model in ensemble.estimators if not isinstance(model, str)]  # the string is "drop"
    members = list(zip(names, ensemble.estimators_, strict=True))
    if hasattr(ensemble, "final_estimator_"):
        return UnpackedEnsemble(
            files=_save_models([*members, ("final", ensemble.final_estimator_)], request),
            classes=tuple(classes),
            has_rule=True,
            is_stacked=True,
            passthrough=tuple(ensemble.feature_names_in_) if ensemble.passthrough else (),
        )
    return _unpack_voter(ensemble, members, classes, request)


def _unpack_voter(voter: Any, members: NamedModels, classes: Sequence[str], request: UnpackRequest) -> UnpackedEnsemble:
    weights: list[float] = []
    rule = Rule.MEAN
    if voter.weights is not None:
        by_name = dict(zip((name for name, _ in voter.estimators), voter.weights, strict=True))
        weights = [float(by_name[name]) for name, _ in members]
        rule = Rule.WEIGHTED_MEAN
    if min(weights, default=0) < 0:
        return UnpackedEnsemble(obstacle="one of its weights is negative")
    if getattr(voter, "voting", "soft") == "hard":
        rule = Rule.HARD_VOTE
    return UnpackedEnsemble(
        files=_save_models(members, request), has_rule=True, rule=rule, weights=tuple(weights), classes=tuple(classes)
    )


def _save_models(models: NamedModels, request: UnpackRequest) -> tuple[Path, ...]:
    """Save each model as safely as the ensemble was saved."""
    names = [re.sub(r"[^a-z0-9]+", "-", name.lower())[:_MAX_NAME_LENGTH].strip("-") for name, _ in models]
    if len(set(names)) < len(names) or not all(names):
        names = [f"{name or 'member'}-{index}" for index, name in enumerate(names)]

    files = []
    for name, (_, model) in zip(names, models, strict=True):
        if (type(model).__module__, type(model).__name__) == ("lightgbm.basic", "Booster"):
            files.append(request.folder / f"{name}.txt")
            model.save_model(files[-1])
        elif is_zip(request.file):
            import skops.io

            files.append(request.folder / f"{name}.skops")
            skops.io.dump(model, files[-1])
        else:
            import joblib

            files.append(request.folder / f"{name}.joblib")
            joblib.dump(model, files[-1])
    return tuple(files)


def _copy_modules(modules: Sequence[str], request: UnpackRequest) -> None:
    """Copy the user's Python files, which the members' pickles import from beside themselves."""
    for module in modules:
        copy = request.folder / module
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(request.file.parent / module, copy)
