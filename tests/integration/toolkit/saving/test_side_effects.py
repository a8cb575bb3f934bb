"""Functions that write or send something run at most twice for a record of `data`, and then only for a client's."""

from __future__ import annotations

import http.server
import io
import json
import subprocess
import sys
import textwrap
import threading
import urllib.request
from collections import Counter
from functools import partial

import numpy as np
import pandas as pd
import pytest
from sklearn.ensemble import RandomForestRegressor
from sklearn.linear_model import Ridge

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from support.gpu import stub_libraries
from support.projects import Project
from support.saving import post_record, predict_concurrently, read_spec, serve, wait_for_engines
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(900)

RECORDS = [{"customer": f"c{row}", "a": row / 7 - 1, "b": 1 - row / 9} for row in range(12)]
CUSTOMERS = {record["customer"] for record in RECORDS}
NEW_RECORDS = [{"customer": f"new{row}", "a": row / 5 + 0.1, "b": 0.1} for row in range(20)]
X = np.random.default_rng(0).normal(size=(200, 2))
FOREST = RandomForestRegressor(5, random_state=0).fit(X, X.sum(axis=1))
RIDGE = Ridge().fit(X, X[:, 0])
TRAINING = """
    import joblib, numpy as np
    from sklearn.ensemble import RandomForestRegressor
    from sklearn.linear_model import Ridge
    x = np.random.default_rng(0).normal(size=(200, 2))
    models = [RandomForestRegressor(5, random_state=0).fit(x, x.sum(axis=1)), Ridge().fit(x, x[:, 0])]
    joblib.dump(models, "models.joblib")
    """


def compute_risk(record):
    row = [[record["a"], record["b"]]]
    return (FOREST.predict(row)[0] + RIDGE.predict(row)[0]) / 2


def run_command(*arguments):
    return subprocess.run([sys.executable, "-m", "ensemblectl", *map(str, arguments)], capture_output=True, text=True)


def assert_saved_within_two_runs(customers):
    counts = Counter(customers)
    assert counts.keys() == CUSTOMERS
    assert max(counts.values()) <= 2


def assert_only_clients_run_it(manifest, read_customers, read_risk=lambda result: result):
    """Start a server, let it load its engines, and send each new record once."""
    saved = len(read_customers())
    with serve(manifest) as (url, _):
        wait_for_engines(url)
        assert read_customers()[saved:] == []
        results = predict_concurrently(url, NEW_RECORDS)
        wait_for_engines(url)
    assert list(map(read_risk, results)) == pytest.approx(list(map(compute_risk, NEW_RECORDS)), abs=1e-4)
    assert sorted(read_customers()[saved:]) == sorted(record["customer"] for record in NEW_RECORDS)


@pytest.fixture
def audit_service():
    """Yields the port of a service on this machine, and the customers that it has received."""
    customers = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            customers.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["customer"])
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port, customers
        server.shutdown()


def write_reporting_project(root, port):
    project = Project(root)
    source = f"""
        import json, urllib.request, uuid, joblib
        models = joblib.load("models.joblib")
        def predict(record):
            risk = sum(model.predict([[record["a"], record["b"]]])[0] for model in models) / 2
            urllib.request.urlopen("http://127.0.0.1:{port}/", json.dumps(record).encode(), timeout=60)
            return {{"risk": risk, "decision_id": str(uuid.uuid4()), "version": open("version.txt").read()}}
        """
    project.write({"infer.py": source, "version.txt": "7"})
    project.write_records("records.jsonl", RECORDS)
    project.evaluate(TRAINING)
    return project


def test_project_that_reports_its_decisions_gets_members_and_reports_only_those_of_clients(tmp_path, audit_service):
    port, customers = audit_service
    report = write_reporting_project(tmp_path / "project", port).save(tmp_path / "saved")
    manifest = tmp_path / "saved/ensemble.yaml"
    assert "at most twice" in report and "socket" in report
    assert [member["model"]["format"] for member in read_spec(manifest)["members"]] == ["SKLearn", "SKLearn"]
    assert_saved_within_two_runs(customers)
    assert_only_clients_run_it(manifest, customers.copy, lambda result: result["risk"])


def test_live_function_that_is_saved_from_its_source_shares_the_two_runs(tmp_path, audit_service):
    port, customers = audit_service
    project = write_reporting_project(tmp_path / "project", port)
    call = f'ensemblectl.save("../saved", {{}}, predict=infer.predict, data={RECORDS}, verify=False)'
    assert "from its source" in project.evaluate(f"import json, ensemblectl, infer; print(json.dumps(str({call})))")
    assert len(read_spec(tmp_path / "saved/ensemble.yaml")["members"]) == 2
    assert_saved_within_two_runs(customers)


@pytest.mark.slow
@pytest.mark.parametrize(("predict", "placement"), [('"infer:predict"', "go to cells"), ("predict", "run on GPUs")])
def test_use_of_a_gpu_is_observed_within_the_two_runs(tmp_path, tmp_path_factory, journal, predict, placement):
    """A project's modules are found. The live function names none in `members`, so its workers keep the GPU."""
    variables = stub_libraries.environment(tmp_path_factory.mktemp("stubs"))
    project = Project(tmp_path / "project", dict(variables))
    source = f"""
        import torch
        torch.manual_seed(0)
        network = torch.nn.Sequential(torch.nn.Linear(2, 3)).to("cuda", torch.float16).eval()

        @torch.no_grad()
        def predict(record):
            with open({str(journal.path)!r}, "a") as file:
                print(record["customer"], file=file)
            return network(torch.tensor([[record["a"], record["b"]]]).half().cuda())[0].float().cpu().tolist()
        """
    project.write({"infer.py": source})
    call = f'ensemblectl.save("../saved", predict={predict}, data={RECORDS}, verify=False)'
    definitions = textwrap.dedent(source) if predict == "predict" else ""
    code = f"{definitions}\nimport json, ensemblectl; print(json.dumps(str({call})))"
    assert placement in project.evaluate(code)
    assert_saved_within_two_runs(journal.read())


def test_alert_that_only_a_synthetic_record_causes_is_not_sent(tmp_path, audit_service):
    port, customers = audit_service

    def predict(record):
        try:
            return record["a"] + 1
        except TypeError:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/", json.dumps(record).encode(), timeout=60)
            raise

    report = ensemblectl.save(tmp_path / "saved", predict=predict, data=RECORDS, verify=False)
    assert customers == []
    assert any("socket for a synthetic input" in warning for warning in report.warnings)


@pytest.mark.parametrize("is_in_project", [True, False])
def test_project_that_prints_into_a_file_of_its_import_has_side_effects(tmp_path, is_in_project):
    project = Project(tmp_path / "project")
    name = "decisions.txt" if is_in_project else str(tmp_path / "decisions.txt")
    source = f"""
        log = open({name!r}, "a")
        def predict(record):
            print(record["customer"], file=log, flush=True)
            return record["a"]
        """
    project.write({"infer.py": source})
    project.write_records("records.jsonl", RECORDS)
    assert "decisions.txt" in project.save(tmp_path / "saved", "--no-verify")
    assert read_spec(tmp_path / "saved/ensemble.yaml")["transforms"][0]["options"]["sideEffects"]
    assert not (project.root / "decisions.txt").exists()
    if not is_in_project:
        assert_saved_within_two_runs((tmp_path / "decisions.txt").read_text().split())


class Journal:
    """A file with one line for each run of a record."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def make_writer(self):
        path = str(self.path)

        def write(record):
            with open(path, "a") as file:  # noqa: PTH123
                file.writelines(f"{customer}\n" for customer in np.atleast_1d(record["customer"]))

        return write

    def read(self):
        return self.path.read_text().split()


@pytest.fixture
def journal(tmp_path):
    return Journal(tmp_path / "journal.txt")


def describe_forms(write):
    """Return the arguments of `save` for each of its forms. Their results are those of `compute_risk`."""
    forest, ridge = FOREST, RIDGE

    def to_rows(record):
        return np.column_stack([record["a"], record["b"]])

    def write_and_preprocess(record):
        write(record)
        return to_rows(record)

    def predict(record):
        risk = (forest.predict(to_rows(record)) + ridge.predict(to_rows(record))) / 2
        write(record)
        return risk if isinstance(record, pd.DataFrame) else float(risk[0])

    def combine(outputs, record):
        write(record)
        return float(outputs["forest"][0] + outputs["ridge"][0]) / 2

    def postprocess(mean, record):
        write(record)
        return mean if isinstance(record, pd.DataFrame) else float(mean[0])

    models = {"forest": forest, "ridge": ridge}
    pure = {name: (model, to_rows) for name, model in models.items()}
    writing = {name: (model, write_and_preprocess) for name, model in models.items()}
    batches = {"batched": True, "data": pd.DataFrame(RECORDS)}
    return {
        "predict": {"members": models, "predict": predict},
        "batched predict": {"members": models, "predict": predict, **batches},
        "combine": {"members": pure, "combine": combine},
        "postprocess": {"members": pure, "postprocess": postprocess},
        "preprocessing before postprocess": {"members": writing, "postprocess": lambda mean, _: float(mean[0])},
        "rule": {"members": writing},
        "batched rule": {"members": writing, **batches},
        "batched postprocess": {"members": pure, "postprocess": postprocess, **batches},
    }


def save_form(folder, journal, form, **options):
    return ensemblectl.save(folder, **{"data": RECORDS} | describe_forms(journal.make_writer())[form] | options)


@pytest.mark.parametrize("form", describe_forms(print))
def test_every_form_runs_a_record_at_most_twice_and_keeps_its_members(tmp_path, journal, form):
    report = save_form(tmp_path / "saved", journal, form, verify=form in ("predict", "rule"))
    assert "journal.txt" in report.side_effect
    assert report.formats == {"forest": "SKLearn", "ridge": "SKLearn"}
    assert_saved_within_two_runs(journal.read())


@pytest.mark.parametrize("form", ["batched predict", "combine", "batched postprocess"])
def test_server_runs_only_the_records_of_clients(tmp_path, journal, form):
    manifest = save_form(tmp_path / "saved", journal, form, verify=False).manifest
    assert_only_clients_run_it(manifest, journal.read, lambda result: np.ravel(result)[0])


def test_effect_of_one_record_and_declared_effect_count(tmp_path, journal):
    write = journal.make_writer()
    runs = io.StringIO()

    def alert(record):
        if record["customer"] == "c7":
            write(record)
        return record["a"]

    assert ensemblectl.save(tmp_path / "rare", predict=alert, data=RECORDS, verify=False).side_effect
    assert journal.read() == ["c7", "c7"]

    settings = {"spec": {"transforms": [{"type": "Functions", "options": {"sideEffects": True}}]}}
    members = {"ridge": (RIDGE, lambda record: print(record["customer"], file=runs) or np.array([[record["a"], 0]]))}
    assert ensemblectl.save(tmp_path / "declared", members, data=RECORDS, verify=False, manifest=settings).side_effect
    assert_saved_within_two_runs(runs.getvalue().split())


def test_batched_function_that_mixes_its_rows_is_rejected_within_two_runs(tmp_path, journal):
    write = journal.make_writer()

    def center(frame):
        write(frame)
        return (frame[["a", "b"]] - frame[["a", "b"]].mean()).to_numpy()

    with pytest.raises(EnsembleError, match="depends on the other rows"):
        ensemblectl.save(tmp_path / "saved", {"ridge": (RIDGE, center)}, data=pd.DataFrame(RECORDS), batched=True)
    assert_saved_within_two_runs(journal.read())


def test_model_with_a_side_effect_gets_no_member(tmp_path, journal):
    write = journal.make_writer()

    class Reporting:
        def predict(self, rows):
            write({"customer": "call"})
            return rows[:, 0]

    model, ridge = Reporting(), RIDGE

    def predict(record):
        rows = np.array([[record["a"], record["b"]]])
        return float(model.predict(rows)[0] + ridge.predict(rows)[0])

    save = partial(ensemblectl.save, tmp_path / "saved", data=RECORDS, verify=False)
    report = save({"reporting": model, "ridge": ridge}, predict=predict)
    assert list(report.formats) == ["ridge"] and "journal.txt" in report.calls["reporting"]
    assert len(journal.read()) <= 2 * len(RECORDS)
    with pytest.raises(EnsembleError, match=r"member 'reporting' writes the file journal\.txt"):
        save({"reporting": (model, lambda record: np.array([[record["a"]]]))})


def test_member_may_write_a_log_and_no_other_effect_is_blamed_on_the_index(tmp_path):
    def save_appending_member(name):
        path = str(tmp_path / name)

        def double(frame):
            with open(path, "a") as file:  # noqa: PTH123 - as a user's model does
                print(len(frame), file=file)
            return 2 * frame.a.to_numpy()

        frame = pd.DataFrame(RECORDS)[["a"]]
        return ensemblectl.save(tmp_path / "saved", {"double": double}, data=frame, verify=False)

    report = save_appending_member("calls.log")
    assert sum("member 'double' writes the file calls.log" in warning for warning in report.warnings) == 1
    with pytest.raises(EnsembleError, match=r"member 'double' writes the file orders\.csv"):
        save_appending_member("orders.csv")


def test_explanations_are_rejected_with_the_cause(tmp_path, journal):
    with pytest.raises(EnsembleError, match=r"explain: function 'predict' writes the file journal\.txt"):
        save_form(tmp_path / "saved", journal, "predict", explain=True)


def test_commands_run_no_record_unasked(tmp_path, journal):
    manifest = save_form(tmp_path / "saved", journal, "combine", verify=False).manifest
    saved = len(journal.read())
    data = tmp_path / "new.csv"
    pd.DataFrame(NEW_RECORDS).to_csv(data, index=False)

    report = json.loads(run_command("verify", manifest, "-o", "json").stdout)
    assert [member["result"] for member in report["members"]] == ["match", "match"]
    assert report["result"] == "unverified"
    for command in (["optimize", "--data", data], ["verify", "--data", data], ["plan", "--measure"]):
        done = run_command(command[0], manifest, *command[1:])
        assert done.returncode != 0 and "side effects" in done.stderr, done.stderr
    assert journal.read()[saved:] == []

    pd.DataFrame({"prediction": map(compute_risk, NEW_RECORDS)}).to_csv(tmp_path / "expected.csv", index=False)
    done = run_command("verify", manifest, "--data", data, "--expected", tmp_path / "expected.csv")
    assert done.returncode == 0, done.stderr
    assert sorted(journal.read()[saved:]) == sorted(record["customer"] for record in NEW_RECORDS)


def test_update_in_place_runs_no_record_and_waits_if_it_needs_an_analysis(tmp_path, journal):
    write = journal.make_writer()

    def save(factor, analysis):
        def predict(record):
            write(record)
            return factor * record["a"]

        settings = {"spec": {"rollout": {"analysis": analysis}}}
        return ensemblectl.save(tmp_path / "saved", predict=predict, data=RECORDS, verify=False, manifest=settings)

    manifest = save(1, {"minRows": 50}).manifest
    with serve(manifest, "--watch") as (url, _):
        log = manifest.with_suffix(".log")
        save(2, {"minRows": 50})
        wait_for(lambda: "remove `rollout.analysis` to apply it" in log.read_text(), "the reason")
        save(3, None)
        wait_for(lambda: post_record(url, {"customer": "poll", "a": 1.0}).json()["predictions"] == [3], "the update")
    counts = Counter(journal.read())
    assert max(counts[customer] for customer in CUSTOMERS) <= 3 * 2


STATEFUL = """
    import random, threading, time
    seen = {{}}
    generator = random.Random(0)
    if {starts_thread}:
        threading.Thread(target=time.sleep, args=[3600], daemon=True).start()
    def predict(record):
        print("ran", sorted(record.items()), flush=True)
        if record["customer"] not in seen:
            seen[record["customer"]] = generator.random()
        state = [len(seen), seen[record["customer"]]]
        return {{"value": (record["a"] or 0) + 1, "state": state if record["customer"] == "probe" else [0, 0.5]}}
    """


@pytest.mark.parametrize("starts_thread", [False, True])
def test_stored_check_runs_only_real_records_and_leaves_no_state(tmp_path, starts_thread):
    project = Project(tmp_path / "project")
    project.write({"infer.py": STATEFUL.format(starts_thread=starts_thread)})
    project.write_records("records.jsonl", RECORDS)
    assert "at most twice" not in project.save(tmp_path / "saved", "--no-verify")
    manifest = tmp_path / "saved/ensemble.yaml"
    manifest.write_text(manifest.read_text().replace("\nspec:\n", "\nspec:\n  serving: {transformWorkers: 1}\n"))

    probe = {"customer": "probe", "a": 1.0, "b": 1.0}
    with serve(manifest, "--verbose") as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, [probe]) == project.predict([probe])
    runs = {line for line in manifest.with_suffix(".log").read_text().splitlines() if line.startswith("ran ")}
    assert len(runs) > 2
    assert runs <= {f"ran {sorted(record.items())}" for record in (*RECORDS, probe)}
