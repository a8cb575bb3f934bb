"""Members take and return any structure, also in sizes that the sample never showed."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from sklearn.linear_model import LinearRegression
from torch import nn

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from support.notebooks import run_notebook
from support.saving import assert_same_results, assert_serves, read_spec
from support.third_party import provide_torch_libraries

NOTEBOOKS = Path(__file__).parent / "notebooks"


def to_records(*texts):
    return [{"text": text} for text in texts]


def run_callables(members, combine):
    def call(model, arguments):
        return model(*arguments) if isinstance(arguments, tuple) else model(arguments)

    return lambda record: combine({name: call(model, make(record)) for name, (model, make) in members.items()}, record)


def make_windows(size):
    def cut(record):
        lengths = [len(word) for word in record["text"].split()]
        return np.array(lengths + [0] * (-len(lengths) % size), np.float32).reshape(-1, size)

    return cut


@pytest.mark.parametrize("words", [3, pytest.param(500, marks=pytest.mark.slow)], ids=["unseen", "in the sample"])
def test_members_get_their_own_numbers_of_windows(tmp_path, words):
    members = {"a": (lambda x: x.mean(1), make_windows(200)), "b": (lambda x: x.std(1), make_windows(300))}

    def add(outputs, _):
        return {"sum": outputs["a"].sum() + outputs["b"].sum(), "windows": [len(outputs["a"]), len(outputs["b"])]}

    report = ensemblectl.save(tmp_path, members, add, data=to_records("a note", "word " * words), verify=False)
    assert_serves(report.manifest, to_records("hi", "a long essay " * 70, "so on " * 900), run_callables(members, add))


def test_objects_ragged_lists_and_labels_beside_a_member_with_rows(tmp_path):
    class Document:
        def __init__(self, sentences):
            self.sentences = sentences

        def count_words(self):
            return sum(map(len, self.sentences))

    def parse(record):
        return Document([sentence.split() for sentence in record["text"].split(".")])

    def tag(document):
        assert isinstance(document, Document)
        names = [word for sentence in document.sentences for word in sentence if word.istitle()]
        return [{"word": name, "score": 1 / len(name)} for name in names], Document(document.sentences[1:])

    def summarize(outputs, _):
        entities, rest = outputs["tagger"]
        names = sorted({entity["word"] for entity in entities})
        return {"names": names, "rest": rest.count_words(), "letters": outputs["letters"].sum()}

    members = {"tagger": (tag, parse), "letters": (lambda x: x.sum(1), make_windows(4))}
    report = ensemblectl.save(tmp_path, members, summarize, data=to_records("Ada counts", "ask Bo"), verify=False)
    assert [warning for warning in report.warnings if "tagger" in warning and "one record at a time" in warning]

    records = to_records("nobody", "Cy met Di. then Cy left. the end")
    with ensemblectl.Ensemble.load(report.manifest) as ensemble:
        with pytest.raises(EnsembleError, match="maxLength"):
            ensemble.predict(to_records("x" * 2**19))
        assert_same_results(ensemble.predict(records), list(map(run_callables(members, summarize), records)))


def test_rule_combines_unbatched_members_also_without_the_samples_file(tmp_path):
    def to_graph(record):
        atoms = np.array([[ord(letter)] for letter in record["text"]], float)
        return atoms, np.stack([np.arange(len(atoms) - 1), np.arange(1, len(atoms))])

    def sum_bonds(atoms, edges):
        return (atoms[edges[0]] * atoms[edges[1]]).sum(0, keepdims=True)

    report = ensemblectl.save(tmp_path, {"m": (sum_bonds, to_graph)}, data=to_records("CCO", "CCCN"), verify=False)
    manifest = yaml.safe_load(report.manifest.read_text())
    del manifest["spec"]["verification"]
    report.manifest.write_text(yaml.safe_dump(manifest))

    assert_serves(report.manifest, to_records("C", "NCCCCCO"), lambda record: sum_bonds(*to_graph(record))[0])


@pytest.mark.slow
def test_rule_combines_empty_outputs(tmp_path):
    def find_steps(text):
        return np.diff([list(text.encode())]).astype(float)

    members = dict.fromkeys("ab", (find_steps, lambda record: record["text"]))
    report = ensemblectl.save(tmp_path, members, data=to_records("abc", "word"), verify=False)
    assert_serves(report.manifest, to_records("a", "longer"), lambda record: find_steps(record["text"])[0])


def test_member_that_rejects_synthetic_rows_is_profiled_and_warmed_up(tmp_path):
    def encode(record):
        codes = np.array([list(record["text"].encode())])
        return codes, -codes[:, :1]

    def score(codes, checks):
        assert (codes >= ord(" ")).all()
        assert (codes[:, :1] == -checks).all()
        return codes.mean(1)

    report = ensemblectl.save(tmp_path, {"m": (score, encode)}, data=to_records("ab", "cd", "e f"), verify=False)
    assert [spec["shape"] for spec in read_spec(report.manifest)["inputs"]] == [[-1], [1]]
    assert_serves(report.manifest, to_records("another text"), lambda record: score(*encode(record))[0])


def test_tabular_member_accepts_floats_where_the_sample_gave_integers(tmp_path):
    model = LinearRegression().fit([[0], [1]], [0, 2])
    members = {"m": (model, lambda record: np.array([[max(0, min(record["x"], 200) - 100)]]))}
    report = ensemblectl.save(tmp_path, members, data=[{"x": 1.5}, {"x": 2.5}], verify=False)
    assert read_spec(report.manifest)["inputs"][0]["datatype"] == "FP64"


class Peaks(nn.Module):
    def forward(self, sound):
        heights = sound.flatten().topk(5).values
        return [{"heights": heights[heights > 0]}]


@pytest.mark.slow
def test_frames_of_an_export_and_fewer_detections_than_in_any_sampled_record(tmp_path):
    nets = {"frames": nn.Conv1d(1, 2, 40, 32).eval(), "peaks": Peaks().eval()}

    def prepare(record):
        return torch.tensor(record["sound"])[None, None]

    def collect(outputs, _):
        return {"frames": outputs["frames"][0], "heights": outputs["peaks"][0]["heights"]}

    members = {name: (net, prepare) for name, net in nets.items()}
    sample = [{"sound": np.random.default_rng(0).normal(size=size).astype(np.float32)} for size in (200, 333)]
    report = ensemblectl.save(tmp_path, members, collect, data=sample, verify=False)
    assert report.formats == {"frames": "ONNX", "peaks": "Python"}

    records = [{"sound": np.float32([1] * peaks + [-1] * (500 - peaks))} for peaks in (0, 2, 9)]
    with torch.no_grad():
        assert_serves(report.manifest, records, run_callables(members, collect))


class Forecaster(nn.Module):
    def __init__(self):
        super().__init__()
        self.recurrent = nn.GRU(1, 2)

    def forward(self, series, neighbours, horizon):
        _, states = self.recurrent(series)
        return torch.distributions.Normal(torch.sparse.mm(neighbours, states[0]), horizon)


@pytest.mark.slow
def test_objects_of_torch_and_a_table_as_output(tmp_path):
    def pack(record):
        series = [torch.arange(float(len(word)))[:, None] for word in record["text"].split()[:8]]
        packed = nn.utils.rnn.pack_sequence(series, enforce_sorted=False)
        return packed, torch.eye(len(series)).to_sparse(), len(series)

    def tabulate(text):
        return pd.DataFrame({"word": text.split(), "letters": list(map(len, text.split()))})

    def summarize(outputs, _):
        longest = outputs["words"].nlargest(1, "letters").word.item()
        return {"upper": outputs["forecast"].icdf(torch.tensor(0.9)), "longest": longest}

    members = {"forecast": (Forecaster().eval(), pack), "words": (tabulate, lambda record: record["text"])}
    report = ensemblectl.save(tmp_path, members, summarize, data=to_records("a note", "one more"), verify=False)
    with torch.no_grad():
        assert_serves(report.manifest, to_records("hi", "a somewhat longer text"), run_callables(members, summarize))


@pytest.mark.slow
def test_scripted_detector_returns_any_count(tmp_path):
    members = {"peaks": (torch.jit.script(Peaks().eval()), lambda record: torch.tensor(record["sound"])[None])}

    def collect(outputs, _):
        return outputs["peaks"][0]["heights"]

    report = ensemblectl.save(tmp_path, members, collect, data=[{"sound": np.ones(9, np.float32)}], verify=False)
    records = [{"sound": np.float32([1] * peaks + [-1] * (9 - peaks))} for peaks in (0, 2, 9)]
    assert_serves(report.manifest, records, run_callables(members, collect))


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_faster_rcnn(tmp_path):
    run_notebook(NOTEBOOKS / "faster_rcnn.py", tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_torch_geometric(tmp_path):
    run_notebook(NOTEBOOKS / "molecules.py", tmp_path, python=provide_torch_libraries())
