"""Messages are grouped, and a command shows one status message unless it is verbose."""

from __future__ import annotations

import pytest

from ensemblectl.util.manifests.guesses import list_guesses, record_guesses
from ensemblectl.util.messages import announce, detail, group_messages, note, note_if_no_tty, summarize_messages, warn


@pytest.mark.parametrize(
    ("messages", "grouped"),
    [
        (["a: slow", "b: wrong", "c: slow", "a: slow"], ["a, c: slow", "b: wrong"]),
        (["member 'a' is slow", "member 'b' is slow"], ["members 'a', 'b': each is slow"]),
        (["skipped a (old)", "skipped b (old)"], ["skipped a, b (old)"]),
        (["a: use --columns a=A,B", "b: use --columns b=A,B"], ["a, b: use --columns MEMBER=A,B"]),
        ([f"m{index}: slow" for index in range(15)], ["m0, m1, m2 and 12 more: slow"]),
        (["output 'a': Binary", "output 'b': Binary", "done"], ["output 'a': Binary", "output 'b': Binary", "done"]),
    ],
)
def test_equal_messages_are_grouped(messages: list[str], grouped: list[str]) -> None:
    assert group_messages(messages) == grouped


@pytest.mark.parametrize(
    ("verbose", "lines"),
    [
        (False, ["starting", "ready", "a, b: note", "warning: careful"]),
        (True, ["warning: careful", "step", "next step", "detail", "a: note", "b: note", "ready"]),
    ],
)
def test_summary_survives_a_failure(capsys: pytest.CaptureFixture[str], verbose: bool, lines: list[str]) -> None:
    with pytest.raises(KeyError), summarize_messages("starting", verbose=verbose):
        warn("careful")
        note_if_no_tty("step")
        note_if_no_tty("next step")
        detail("detail")
        note("a: note")
        note("b: note")
        announce("ready")
        raise KeyError
    detail("the level is restored")

    assert capsys.readouterr().err.splitlines() == lines


def test_file_name_in_a_guess_cannot_add_a_field() -> None:
    manifest = record_guesses("kind: A\n", ["a\nkind: B\u2028c"])

    assert [line for line in manifest.splitlines() if not line.startswith("#")] == ["kind: A"]
    assert list_guesses(manifest) == ["a kind: B c"]
