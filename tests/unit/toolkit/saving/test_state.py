"""`save` distinguishes a counter from a cache, and a random result from one that follows earlier records."""

from __future__ import annotations

import collections
import copy
import functools
import itertools
import os
import random
import sqlite3
import time
import zipfile

import numpy as np
import pandas as pd
import pytest

import ensemblectl
from ensemble_runtime.config.transforms.spec import count_transform_workers
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.programs.functions.pickled.archive import read_archive
from ensemble_runtime.programs.functions.process import generators
from ensemble_runtime.programs.functions.process.time_zone import apply_time_zone
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemblectl.saving.observing.arguments import read_arguments
from ensemblectl.saving.observing.predict.reference import run_reference
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.writing.folder import DRAFT_PREFIX, draft_folder
from ensemblectl.util.manifests.files import read_manifest

RECORDS = [{"card": card} for card in range(12)]


class Slots:
    __slots__ = ("total",)

    def __init__(self):
        self.total = 0.5


def observe(predict, side_effect=None):
    arguments = read_arguments({}, None, RECORDS, predict=predict, batched=False)
    ledger = RunLedger(side_effect)
    run_reference(arguments.definition, arguments.sample, Progress(), ledger)
    return ledger


def observe_step(kept, step, side_effect):
    def predict(record):
        step(kept, record["card"])
        return record["card"]

    return observe(predict, side_effect)


def open_table():
    connection = sqlite3.connect(":memory:")
    connection.execute("create table cards (card)")
    return connection


def add_one(kept, card):
    kept[card] += 1


CHANGING = {
    "counter": (collections.Counter, add_one),
    "history": (list, list.append),
    "window": (lambda: collections.deque(maxlen=1000), collections.deque.append),
    "array": (lambda: np.zeros(100_000), lambda kept, card: add_one(kept, -card)),
    "series": (lambda: pd.Series(np.zeros(12)), add_one),
    "count": (itertools.count, lambda kept, _: next(kept)),
    "slot": (Slots, lambda kept, _: setattr(kept, "total", kept.total + 1)),
    "singleton": (lambda: functools.lru_cache(1)(collections.Counter), lambda kept, card: add_one(kept(), card)),
    "seeded": (lambda: np.random.default_rng(0), lambda kept, _: kept.random()),
    "table": (open_table, lambda kept, card: kept.execute("insert into cards values (?)", [card])),
}
SETTLING = {
    "cache": (dict, lambda kept, card: kept.setdefault(card, [float("nan")])),
    "small cache": (lambda: functools.lru_cache(3)(lambda card: [card]), lambda kept, card: kept(card)),
    "latest": (dict, lambda kept, card: kept.update(latest=np.array([card, np.nan]))),
    "unseeded": (np.random.default_rng, lambda kept, _: kept.random()),
    "seeded by the record": (random.Random, random.Random.seed),
}


@pytest.mark.parametrize("side_effect", [None, "it sends a request"])
@pytest.mark.parametrize("kind", [*CHANGING, *SETTLING])
def test_only_an_object_that_keeps_changing_is_state(kind, side_effect):
    create, step = (CHANGING | SETTLING)[kind]
    kept = create()
    ledger = observe_step(kept, step, side_effect)
    assert (ledger.state is not None) == (kind in CHANGING)
    assert max(ledger.counts.values()) <= 2
    if kind == "table":
        kept.close()


@pytest.mark.parametrize("side_effect", [None, "it sends a request"])
@pytest.mark.parametrize("draw", [random.random, np.random.rand, lambda: np.random.default_rng().random()])
def test_random_result_is_no_state_unless_it_also_follows_earlier_records(draw, side_effect):
    seen = set()

    def find_duplicate(record):
        is_duplicate = record["card"] in seen
        seen.add(record["card"])
        return is_duplicate + draw()

    ledger = observe(lambda _: draw(), side_effect)
    assert (ledger.has_side_effects, ledger.has_repeatable_results, ledger.state) == (True, False, None)
    assert "`seen`" in observe(find_duplicate, side_effect).state


def test_state_that_only_the_result_shows_is_found():
    hidden = iter(range(10**6))
    assert observe(lambda _: next(hidden)).state is not None


@pytest.mark.parametrize("form", ["predict", "combine"])
def test_live_state_is_stored_as_it_was_passed_and_gets_one_worker(tmp_path, form):
    attempts = collections.Counter({0: 7})

    def count(*arguments):
        card = arguments[-1]["card"]
        attempts[card] += 1
        return attempts[card]

    members = {"m": (np.negative, lambda record: np.array([[record["card"]]]))} if form == "combine" else {}
    report = ensemblectl.save(tmp_path, members, data=RECORDS, verify=False, **{form: count})

    assert "`attempts`" in report.state
    assert attempts == {0: 7}
    stored = read_archive(zipfile.Path(tmp_path / "functions.zip"), 1)[1][form]
    assert [stored(record) for record in RECORDS[:2]] == [8, 1]
    spec = read_manifest(report.manifest).ensemble.spec
    assert count_transform_workers(spec.transforms, spec.serving) == 1
    assert count_transform_workers(spec.transforms, spec.serving.model_copy(update={"transform_workers": 3})) == 3


def test_function_without_models_gets_no_warning_and_a_reason_for_unchecked_records(tmp_path):
    data = [{"card": card} for card in range(130)]
    report = ensemblectl.save(tmp_path, predict=lambda record: record["card"], data=data, verify=False)
    assert not report.warnings
    assert report.records < report.total_records
    assert "limits its time" in report.record_limit


def test_only_generators_without_a_seed_are_seeded_again(monkeypatch):
    monkeypatch.setattr(random.Random, "seed", random.Random.seed)  # it is restored afterwards
    generators.watch_seeds()
    kinds = (random.Random, np.random.default_rng, np.random.RandomState)
    unseeded = [create() for create in kinds]
    seeded = [create(5) for create in kinds]
    copies = copy.deepcopy(unseeded)
    own = {id(getattr(generator, "_bit_generator", generator)) for generator in (*unseeded, *seeded)}

    generators.reseed_generators(each for each in generators.list_unseeded_generators() if id(each) in own)

    assert all(generator.random() != earlier.random() for generator, earlier in zip(unseeded, copies, strict=True))
    assert [generator.random() for generator in seeded] == [create(5).random() for create in kinds]


@pytest.mark.parametrize(("variables", "hour"), [({}, 9), ({"TZ": "AAA-2"}, 2)])
def test_functions_keep_the_time_zone_of_save_unless_the_server_sets_one(tmp_path, variables, hour):
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "JST-9")
            time.tzset()
            report = ensemblectl.save(tmp_path / "saved", predict=len, data=RECORDS[:2], verify=False)
            patch.delenv("TZ")
            os.environ.update(variables)
            time.tzset()
            spec = read_manifest(report.manifest).ensemble.spec
            load_chain(spec, fetch_transform_files(spec, tmp_path / "cache"))
            assert time.localtime(0).tm_hour == hour
    finally:
        time.tzset()


def test_time_zone_that_the_server_lacks_is_an_error(monkeypatch):
    monkeypatch.delenv("TZ", raising=False)
    with pytest.raises(ModelUnavailableError, match="timeZone"):
        apply_time_zone("Atlantic/Atlantis")


def test_draft_of_a_killed_save_is_removed_and_that_of_a_running_one_stays(tmp_path):
    abandoned = tmp_path / f"{DRAFT_PREFIX}killed"
    (abandoned / "draft").mkdir(parents=True)
    with pytest.raises(InterruptedError), draft_folder(tmp_path) as running, draft_folder(tmp_path):
        assert running.exists()
        raise InterruptedError
    assert not abandoned.exists()
