"""The networks of a project get their engines, although they crop their input or their wrapper does not fit."""

from __future__ import annotations

import pytest

from support.projects import Project
from support.saving import allow_rounding, predict_concurrently, read_spec, serve, sum_metric, wait_for_engines

pytestmark = pytest.mark.timeout(900)

NETWORKS = """
    import torch
    from torch import nn

    class Cropping(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Conv1d(1, 2, 3)

        def forward(self, signals):
            return self.layer(signals)[:, :, 1000:-1000]

    class Voting(nn.Module):
        def __init__(self, folds):
            super().__init__()
            self.folds = nn.ModuleList(folds)
            self.dropout = nn.Dropout(0.0)

        def forward(self, rows):
            return self.dropout(sum(fold(rows) for fold in self.folds))

    class Switch(nn.Module):
        def __init__(self):
            super().__init__()
            self.small, self.large = make_fold(), make_fold()

        def forward(self, rows):
            return self.large(rows) if rows.sum() > 2 else self.small(rows)

    def make_fold():
        return nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 1)).eval()
    """
INFER = """
    import torch
    from networks import Cropping, Switch, Voting

    torch.manual_seed(0)
    cropping = Cropping().eval()
    voting = Voting([torch.jit.load("fold.pt")])  # it stays in training mode
    switch = Switch().eval()

    @torch.no_grad()
    def predict(record):
        signal = torch.linspace(0, record["x"], 2010 + record["inserted"])
        rows = torch.tensor([[record["x"]]])
        return [cropping(signal[None, None]).max().item(), voting(rows).item(), switch(rows).item()]
    """


def test_cropping_network_and_inner_networks_are_called_on_their_members(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"networks.py": NETWORKS, "infer.py": INFER})
    project.evaluate("import networks, torch; torch.jit.script(networks.make_fold()).save('fold.pt')")
    records = [{"x": row + 0.5, "inserted": row % 2} for row in range(4)]
    project.write_records("records.jsonl", records)
    report = project.save(tmp_path / "saved", "--no-verify")

    assert "voting: runs as it is, because it is in training mode" in report
    manifest = tmp_path / "saved" / "ensemble.yaml"
    formats = {member["name"]: member["model"]["format"] for member in read_spec(manifest)["members"]}
    assert formats.pop("switch") == "Python"  # a GPU needs no export, so it runs the whole module
    assert formats == dict.fromkeys(["cropping", "voting-folds-0", "switch-small", "switch-large"], "ONNX")

    records.append({"x": 1.0, "inserted": 100_000})
    with serve(manifest) as (url, _):
        predict_concurrently(url, records)
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(project.predict(records))
        for member in formats:  # the first calls of each worker run on the member too, whichever is faster
            assert sum_metric(url, "ensemble_cell_rows_total", member=member) > 0


def test_each_set_of_weights_that_a_network_loads_has_a_member(tmp_path):
    project = Project(tmp_path / "project")
    infer = """
        import torch
        from networks import make_fold

        torch.manual_seed(0)
        network = make_fold()
        states = [make_fold().state_dict() for _ in range(2)]

        @torch.no_grad()
        def predict(record):
            scores = []
            for state in states:
                network.load_state_dict(state)
                if record["x"] > 100:
                    network[2].bias += 1
                scores.append(network(torch.tensor([[record["x"]]])).item())
            return scores
        """
    project.write({"networks.py": NETWORKS, "infer.py": infer})
    records = [{"x": row + 0.5} for row in range(4)]
    project.write_records("records.jsonl", records)
    assert "(members: 2 ONNX)" in project.save(tmp_path / "saved", "--no-verify")

    records.append({"x": 101.0})
    with serve(tmp_path / "saved" / "ensemble.yaml") as (url, _):
        predict_concurrently(url, records)
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(project.predict(records))
        for member in ("network-weights0", "network-weights1"):
            assert sum_metric(url, "ensemble_cell_rows_total", member=member) > 0


@pytest.mark.slow
def test_inner_networks_are_found_although_no_record_may_run_again(tmp_path):
    project = Project(tmp_path / "project")
    infer = """
        import torch
        from networks import Voting, make_fold

        torch.manual_seed(0)
        voting = Voting([make_fold(), make_fold()])

        @torch.no_grad()
        def predict(record):
            with open("requests.log", "a") as log:
                print(record, file=log)
            return voting(torch.tensor([[record["x"]]])).item()
        """
    project.write({"networks.py": NETWORKS, "infer.py": infer})
    project.write_records("records.jsonl", [{"x": row + 0.5} for row in range(6)])
    assert "(members: 2 ONNX)" in project.save(tmp_path / "saved", "--no-verify")
