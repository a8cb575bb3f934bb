"""The exit codes and the summaries of `verify` and `init --data` for each outcome."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.bisection import bisect_failures
from ensemblectl.checking.verify import run
from ensemblectl.checking.verify.commands import DeliberateDifference, MemberCheck, RejectedRow
from ensemblectl.checking.verify.evidence import apply_own_results
from ensemblectl.checking.verify.rendering import describe_result, list_findings
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.cli.commands import verify
from ensemblectl.cli.output import OutputFormat
from ensemblectl.data.files import TextFormat

EQUAL = Comparison(output="y", rows=9, tolerance=0.1, largest_difference=0, is_mismatch=False)
UNEQUAL = Comparison(output="y", rows=9, tolerance=0.1, largest_difference=0.3, mismatched_rows=[2], is_mismatch=True)
VERIFIED = MemberCheck(member="a", library="library", comparisons=[EQUAL])
DIFFERS = MemberCheck(member="b", library="library", comparisons=[UNEQUAL])
NO_REFERENCE = MemberCheck(member="c", cause="own code")
FAILED = MemberCheck(member="d", cause="no pandas", reason="ReferenceFailed")
OTHER_VERSIONS = MemberCheck(member="e", comparisons=[EQUAL], cause="1.3", reason="OtherVersions")
REJECTS = MemberCheck(member="f", comparisons=[EQUAL], rejected_rows=[RejectedRow(row=4, error="NaN")])


def get_exit_code(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except EnsembleError as error:
        return error.exit_code
    return 0


@pytest.mark.parametrize(
    ("member", "fields", "code", "strict_code"),
    [
        (VERIFIED, {}, 0, 0),
        (DIFFERS, {}, 79, 79),
        (NO_REFERENCE, {}, 0, 80),
        (OTHER_VERSIONS, {}, 0, 80),
        (FAILED, {}, 80, 80),
        (FAILED, {"expected": [EQUAL]}, 0, 0),
        (NO_REFERENCE, {"expected": [EQUAL]}, 0, 0),
        (NO_REFERENCE, {"expected": [UNEQUAL]}, 79, 79),
        (VERIFIED, {"transforms": [NO_REFERENCE]}, 0, 80),
        (VERIFIED, {"rejected_rows": {4: "too long"}}, 0, 80),
        (REJECTS, {"rejected_rows": {4: "NaN"}}, 0, 0),
        (REJECTS, {}, 0, 80),
        (REJECTS, {"expected": [EQUAL]}, 0, 0),
        (VERIFIED, {"guesses": ["the kind"]}, 0, 80),
        (VERIFIED, {"guesses": ["the kind"], "expected": [EQUAL]}, 0, 0),
        (DIFFERS, {"expected": [EQUAL]}, 0, 0),
        (DIFFERS, {"saved": [EQUAL]}, 0, 0),
        (DIFFERS, {"saved": [EQUAL], "expected": [UNEQUAL]}, 79, 79),
        (DIFFERS, {"expected": [EQUAL], "is_expected_served": True}, 79, 79),
        (DIFFERS, {"expected": [EQUAL.model_copy(update={"output": "z"})], "uncompared_outputs": ["y"]}, 79, 79),
        (VERIFIED, {"expected": [EQUAL], "records": DIFFERS}, 79, 79),
        (VERIFIED, {"expected": [EQUAL], "records": NO_REFERENCE}, 0, 80),
    ],
)
def test_exit_codes(monkeypatch, member, fields, code, strict_code):
    verification = run.ManifestVerification(apply_own_results(VerificationReport(9, 10, [VERIFIED, member], **fields)))
    monkeypatch.setattr(run, "verify_manifest", lambda *_: verification)
    monkeypatch.setattr(run, "_verify", lambda *_: verification)
    monkeypatch.setattr(run, "_count_init_rows", lambda _: 9)

    for strict, verify_code, init_code in [(False, code, 0), (True, strict_code, strict_code)]:
        options = run.VerifyOptions(None, None, None, write=False, strict=strict)
        assert get_exit_code(verify.show_verification, "e.yaml", options, OutputFormat.TABLE) == verify_code
        assert get_exit_code(run.verify_new_manifest, None, Path("x"), TextFormat(), None, strict=strict) == init_code
    assert verification.report.to_document()["result"] == {0: "match", 79: "mismatch", 80: "unverified"}[strict_code]
    _, verdict = describe_result(verification.report)
    assert verdict.startswith("the ensemble is verified") == (code == 0 and bool(fields.keys() & {"expected", "saved"}))


def test_summary_counts_members_and_rows():
    counts, _ = describe_result(VerificationReport(10, 50, [VERIFIED, DIFFERS, NO_REFERENCE, OTHER_VERSIONS]))

    assert counts.startswith("9 of 50 rows compared; 1 of 4 members match")


def test_libraries_do_not_verify_the_ensemble():
    report = VerificationReport(9, 9, [VERIFIED])

    _, verdict = describe_result(report)

    assert not report.to_document()["isEnsembleVerified"]
    assert all(words in verdict for words in ("match their libraries", "not checked", "--expected", "ensemblectl.save"))


def test_own_predictions_verify_only_the_outputs_that_they_have():
    report = VerificationReport(
        9, 9, [VERIFIED], [EQUAL], uncompared_outputs=["box", "label"], derived_outputs=["label"]
    )

    assert not report.is_ensemble_verified
    assert "lacks box" in describe_result(report)[-1]


def test_summary_has_the_cause_and_the_size_of_a_deliberate_difference():
    difference = DeliberateDifference(cause="early stopping", comparison=UNEQUAL)
    report = VerificationReport(9, 9, [VERIFIED.model_copy(update={"deliberate_differences": [difference]})])

    assert any("0.3" in line and "early stopping" in line for line in list_findings(report))


def test_files_are_named():
    (line,) = VerificationReport(9, 9, [DIFFERS], row_names={2: "cat.jpg"}).describe_mismatches()

    assert "(cat.jpg)" in line


@given(st.lists(st.booleans(), max_size=40))
def test_bisection_keeps_every_good_row_in_order(flags):
    is_bad = np.array(flags, bool)

    def accept(rows):
        if is_bad[rows].any():
            raise ValueError
        return rows

    parts, errors = bisect_failures(accept, np.arange(len(flags)), ValueError)

    assert [row for part in parts for row in part] == np.flatnonzero(~is_bad).tolist()
    assert list(errors) == np.flatnonzero(is_bad).tolist()
