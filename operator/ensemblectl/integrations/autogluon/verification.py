"""Has the runtime compare an imported AutoGluon predictor with its original."""

from __future__ import annotations

import tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.integrations.autogluon.options import AutoGluonOptions
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.verify.commands import MemberCheck, UnverifiedReason
from ensemblectl.checking.verify.members import describe_data_file, request_outputs
from ensemblectl.checking.verify.served_items import ENSEMBLE, ServedItems
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.integrations.autogluon.commands import CHECK_PREDICTOR, PredictorCheckRequest
from ensemblectl.util.messages import note_if_no_tty


def check_predictor(served: ServedItems) -> MemberCheck:
    """Return the comparison of the served results with `TabularPredictor.predict` and `predict_proba`."""
    transform, *others = served.spec.transforms or ()
    options = transform.parse_options()
    if others or not isinstance(options, AutoGluonOptions):
        return MemberCheck(member=ENSEMBLE, cause="AutoGluon cannot run the other transforms")
    folder = _find_predictor((transform.files or {})["generator"].uri, options.predictor)
    if folder is None:
        cause = "the original predictor is not at `transforms[0].options.predictor`; set its absolute path there"
        return MemberCheck(member=ENSEMBLE, reason=UnverifiedReason.REFERENCE_FAILED, cause=cause)

    outputs = request_outputs(served.server, served.rows.inputs)
    note_if_no_tty(f"running {len(served.rows.indices):,} rows in AutoGluon")
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as scratch:
        request = PredictorCheckRequest(
            name=ENSEMBLE,
            predictor=folder.resolve(),
            model=options.model,
            inputs=options.inputs,
            data=describe_data_file(served.source, served.rows),
            served=Path(scratch, "served.npz"),
            tolerance=served.tolerance,
            is_stacked=is_stacked(served.spec.inputs),
            unserved_rows=tuple(served.rows.rejected),
        )
        arrays = {name: values.astype(str) if values.dtype == object else values for name, values in outputs.items()}
        write_npz(request.served, arrays)
        (check,) = run_runtime_command(CHECK_PREDICTOR, request)
    return check


def _find_predictor(generator_uri: str, path: str | None) -> Path | None:
    """Return the original folder. Its path may be relative only to a generator on this machine."""
    if path is None:
        return None
    folder = Path(path)
    generator = urlsplit(generator_uri)
    if generator.scheme == "file":
        folder = Path(unquote(generator.path)).resolve().parent / folder
    return folder if folder.is_absolute() and folder.is_dir() else None
