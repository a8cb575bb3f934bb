"""Projects in several styles are served from their source, after their own files are gone."""

from __future__ import annotations

import base64
import json
import os
import shutil
import zipfile

import numpy as np
import pytest

from support.gpu import stub_libraries
from support.projects import Project
from support.saving import (
    allow_rounding,
    post_record,
    predict_concurrently,
    read_spec,
    serve,
    sum_metric,
    wait_for_engines,
    write_photos,
)

pytestmark = pytest.mark.timeout(900)

SECRET = "q7Zp4-never-in-a-folder"


def list_members(folder):
    return [member["name"] for member in read_spec(folder / "ensemble.yaml")["members"]]


def read_everything(folder):
    content = b""
    for path in filter(os.path.isfile, folder.rglob("*")):
        content += path.read_bytes()
        if zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                content += b"".join(map(archive.read, archive.namelist()))
    return content


@pytest.fixture
def tariffs(tmp_path):
    """It has a package and models outside of its folder, loads them lazily, and falls back in silence."""
    work = tmp_path / "work"
    paths = os.pathsep.join(filter(None, [str(work / "common"), os.environ.get("PYTHONPATH")]))
    project = Project(work / "tariffs", {"PYTHONPATH": paths, "MARGIN": "1.25", "BILLING_TOKEN": SECRET})
    project.write(
        {
            "../common/units/__init__.py": "from .scale import PER_TONNE",
            "../common/units/scale.py": "PER_TONNE = 1000",
            "settings.toml": f'store = "{work}/model store"\n',
            "deploy.toml": f'password = "{SECRET}-2"\n',
            "src/tariffs/__init__.py": "",
            "src/tariffs/api.py": """
                import os, time, tomllib, uuid
                from functools import lru_cache

                import lightgbm
                import units

                settings = tomllib.load(open("settings.toml", "rb"))
                token = os.environ["BILLING_TOKEN"]

                @lru_cache(maxsize=4)
                def load(port):
                    return lightgbm.Booster(model_file=f"{settings['store']}/{port}.txt")

                def find_surcharge(port):
                    path = f"surcharges/{port}.txt"
                    try:
                        return float(open(path).read()) if os.path.exists(path) else 0.0
                    except Exception:
                        return 0.0

                def predict(record):
                    started = time.time()
                    price = load(record["port"]).predict([[record["kg"] / units.PER_TONNE]], num_threads=1)[0]
                    return {
                        "price": price * float(os.environ["MARGIN"]) + find_surcharge(record["port"]),
                        "ports": os.listdir(settings["store"]),
                        "meta": {"id": str(uuid.uuid4()), "seconds": round(time.time() - started, 1), "unit": "EUR"},
                    }
                """,
            "surcharges/bergen.txt": "5",
            "surcharges/cadiz.txt": "7",
            ".git/config": "[core]",
        }
    )
    project.evaluate(
        """
        import os, lightgbm, numpy as np
        os.mkdir("../model store")
        x = np.linspace(0, 9, 200)[:, None]
        for rate, port in enumerate(["aarhus", "bergen", "cadiz", "dover", "emden"], 1):
            model = lightgbm.train({"verbose": -1, "num_threads": 1}, lightgbm.Dataset(x, rate * x[:, 0]), 10)
            model.save_model(f"../model store/{port}.txt")
        """
    )
    project.write_records("records.jsonl", [{"port": "aarhus", "kg": 900.5 * row} for row in range(6)])
    return project


def test_files_from_elsewhere_come_along_and_a_file_that_is_left_out_is_an_error(tariffs, tmp_path, monkeypatch):
    records = [{"port": port, "kg": 2500.0} for port in ("aarhus", "bergen", "dover")]
    expected = tariffs.predict(records, "src.tariffs.api")
    folder = tmp_path / "saved"
    report = tariffs.save(folder, "--exclude", "cadiz.txt", predict="tariffs.api:predict")
    shutil.rmtree(tmp_path / "work")

    assert list_members(folder) == ["load-aarhus"]
    assert "left out, version control: .git/" in report
    assert "meta.id, meta.seconds: this part of the result changes with each call" in report
    assert "speedup over the own method" in report
    assert SECRET.encode() not in read_everything(folder)
    options = read_spec(folder / "ensemble.yaml")["transforms"][0]["options"]
    assert (options["variables"], options["requiredVariables"]) == ({"MARGIN": "1.25"}, ["BILLING_TOKEN"])
    monkeypatch.setenv("BILLING_TOKEN", SECRET)
    with serve(folder / "ensemble.yaml") as (url, _):
        served = predict_concurrently(url, records)
        failed = post_record(url, {"port": "cadiz", "kg": 1.0})
        wait_for_engines(url)
        predict_concurrently(url, records[:1] * 16)
        assert sum_metric(url, "ensemble_cell_rows_total") > 0, "the lazily loaded model was not recognized"
    assert len({result["meta"]["id"] for result in served}) == len(records)
    for result, own in zip(served, expected, strict=True):
        assert (result["price"], result["ports"]) == (allow_rounding(own["price"]), own["ports"])
    assert failed.status_code == 500
    assert "--include surcharges/cadiz.txt" in (folder / "ensemble.log").read_text()


@pytest.mark.slow
def test_path_that_only_a_pickle_holds_fails_the_check_and_not_a_pod(tmp_path):
    project = Project(tmp_path / "project")
    project.write(
        {
            "infer.py": """
                import pickle
                path = pickle.load(open("where.pkl", "rb"))
                def predict(record):
                    return record["x"] * float(open(path).read())
                """,
            "factor.txt": "3",
        }
    )
    project.evaluate("import os, pickle; pickle.dump(os.path.abspath('factor.txt'), open('where.pkl', 'wb'))")
    project.write_records("records.jsonl", [{"x": 1.5}, {"x": 2.5}])
    done = project.try_save(tmp_path / "saved")
    assert done.returncode == 65
    assert "factor.txt" in done.stderr
    assert not (tmp_path / "saved").exists()


@pytest.mark.slow
def test_script_with_arguments_takes_photos_and_weights_from_torch_hub(tmp_path):
    project = Project(tmp_path / "work/leaves", {"TORCH_HOME": str(tmp_path / "work/torch")})
    project.write(
        {
            "tools/classify.py": """
                import argparse
                import numpy as np
                import torch
                from PIL import Image
                from nets import Branching, Small

                parser = argparse.ArgumentParser()
                parser.add_argument("--folds", type=int, default=2)
                options = parser.parse_args()
                URL = "https://models.invalid/leaf{}.pt"
                folds = torch.nn.ModuleList(Small() for _ in range(options.folds)).eval()
                for number, fold in enumerate(folds):
                    fold.load_state_dict(torch.hub.load_state_dict_from_url(URL.format(number)))
                torch.manual_seed(0)
                extra = Branching().eval()
                spare = Small().eval()

                @torch.no_grad()
                def predict(path):
                    assert path.endswith(".jpg")
                    pixels = torch.from_numpy(np.array(Image.open(path).resize((8, 8)))).permute(2, 0, 1)[None] / 255
                    return sum(model(pixels) for model in (*folds, extra, spare))[0].softmax(0).tolist()
                """,
            "tools/nets.py": """
                import torch

                class Small(torch.nn.Module):
                    def __init__(self):
                        super().__init__()
                        self.conv = torch.nn.Conv2d(3, 3, 3)

                    def forward(self, x):
                        return self.conv(x).mean((2, 3))

                class Branching(Small):
                    def forward(self, x):
                        return super().forward(x if x.mean() > 0.5 else -x)
                """,
        }
    )
    photos = write_photos(tmp_path / "photos", [(20, 30), (32, 16), (24, 24), (9, 40)])
    expected = project.evaluate(
        f"""
        import json, os, sys, torch
        sys.path.insert(0, "tools")
        from nets import Small
        os.makedirs(torch.hub.get_dir() + "/checkpoints")
        for number in range(2):
            torch.save(Small().state_dict(), f"{{torch.hub.get_dir()}}/checkpoints/leaf{{number}}.pt")
        import classify
        print(json.dumps(list(map(classify.predict, {list(map(str, photos))}))))
        """
    )
    folder = tmp_path / "saved"
    options = ["--member", "folds", "--member", "extra"]
    report = project.save(folder, *options, predict="tools/classify.py:predict", data=tmp_path / "photos")
    shutil.rmtree(tmp_path / "work")

    assert list_members(folder) == ["folds-0", "folds-1", "extra"]  # a GPU needs no export of `extra`
    assert "extra: runs as it is" in report
    assert "spare: runs as it is, because --member does not name it" in report
    assert "the function gets its path as a string" in report
    records = [{"file": {"b64": base64.b64encode(path.read_bytes()).decode()}} for path in photos]
    with serve(folder / "ensemble.yaml") as (url, _):
        assert predict_concurrently(url, records) == allow_rounding(expected)


@pytest.mark.slow
def test_async_function_loads_transformers_from_the_cache_of_hugging_face(tmp_path):
    home = tmp_path / "work/home"
    project = Project(home / "reviews", {"HF_HOME": str(home / "hf"), "HF_HUB_OFFLINE": "1"})
    project.write(
        {
            "infer.py": """
                import pydantic, torch, transformers
                from transformers import AutoModelForSequenceClassification as Classifier

                NAMES = {"en": "acme/english", "fr": "acme/french"}

                class Verdict(pydantic.BaseModel):
                    score: float

                class Service:
                    def __init__(self):
                        self.models = {}
                        self.tokenizer = transformers.AutoTokenizer.from_pretrained(NAMES["en"])

                    async def judge(self, record):
                        language = record["language"]
                        if language not in self.models:
                            self.models[language] = Classifier.from_pretrained(NAMES[language])
                        tokens = self.tokenizer(record["text"], return_tensors="pt")
                        with torch.no_grad():
                            logits = self.models[language](**tokens).logits
                        return Verdict(score=logits.softmax(-1)[0, 1].item())

                service = Service()
                """
        }
    )
    import transformers

    from support.saving import make_tokenizer

    for name in ("english", "french"):
        repository = home / f"hf/hub/models--acme--{name}"
        snapshot = repository / "snapshots" / ("a" * 40)
        sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
        config = transformers.BertConfig(vocab_size=9, initializer_range=0.5, **sizes)
        transformers.BertForSequenceClassification(config).save_pretrained(snapshot)
        make_tokenizer().save_pretrained(snapshot)
        (repository / "blobs").mkdir()
        for file in snapshot.iterdir():
            file.rename(repository / "blobs" / file.name.replace(".", ""))
            file.symlink_to(f"../../blobs/{file.name.replace('.', '')}")
        project.write({str(repository / "refs/main"): "a" * 40})
    project.write({str(home / "hf/token"): SECRET})
    texts = ["the essay is long", "café", "the essay is short the essay is long", "short essay"]
    project.write_records("records.jsonl", [{"language": "en", "text": text} for text in texts])
    records = [{"language": language, "text": "the café is short"} for language in ("en", "fr")]
    expected = project.evaluate(
        f"""
        import asyncio, json, infer
        print(json.dumps([asyncio.run(infer.service.judge(record)).model_dump() for record in {records}]))
        """
    )
    folder = tmp_path / "saved"
    project.save(folder, predict="infer:service.judge")
    shutil.rmtree(tmp_path / "work")

    assert SECRET.encode() not in read_everything(folder)
    with serve(folder / "ensemble.yaml") as (url, _):
        assert predict_concurrently(url, records) == allow_rounding(expected)


@pytest.mark.slow
def test_batched_script_loads_a_pickle_of_its_main_module_in_each_call(tmp_path):
    project = Project(tmp_path / "churn")
    project.write(
        {
            "infer.py": """
                import sys
                import joblib, pandas as pd
                from sklearn.linear_model import LogisticRegression

                class Clipper:
                    def apply(self, frame):
                        return frame[["age", "calls"]].fillna(0).clip(0, 60)

                def predict(frame):
                    clipper, model = joblib.load("model.joblib")
                    return model.predict_proba(clipper.apply(frame))[:, 1]

                if __name__ == "__main__":
                    table = pd.read_csv("sample.csv", sep=";")
                    if "train" in sys.argv:
                        model = LogisticRegression().fit(Clipper().apply(table), table.age > 40)
                        joblib.dump((Clipper(), model), "model.joblib")
                    print(predict(table).tolist())
                """,
            "sample.csv": "age;calls\n20;1\n35;\n50;3\n70;9\n",
        }
    )
    (project.root / "data").mkdir()
    (project.root / "data/train.csv").write_bytes(b"1,2\n" * 2**22)
    expected = json.loads(project.run("infer.py", "train").stdout)
    report = project.save("saved", "--batched", data="sample.csv")
    folder = shutil.move(project.root / "saved", tmp_path / "saved")
    shutil.rmtree(project.root)

    assert "model: has no member, because the code loads it more than once" in report
    assert "data/train.csv" in report
    assert len(read_everything(folder)) < 2**20
    records = [{"age": 20, "calls": 1}, {"age": 35, "calls": None}, {"age": 50, "calls": 3}, {"age": 70, "calls": 9}]
    with serve(folder / "ensemble.yaml") as (url, _):
        assert predict_concurrently(url, records) == allow_rounding(expected)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_project_keeps_its_gpu_on_the_stub_driver(tmp_path, tmp_path_factory, monkeypatch, new_interpreters, dtype):
    variables = stub_libraries.install_environment(tmp_path_factory.mktemp("stubs"))
    project = Project(tmp_path / "project", dict(variables))
    project.write(
        {
            "infer.py": f"""
                import torch

                def load(name):
                    fold = torch.nn.Sequential(torch.nn.Linear(2, 3))
                    fold.load_state_dict(torch.load(name, map_location="cuda"))
                    return fold.to("cuda", torch.{dtype}).eval()

                folds = [load("0.pt"), load("1.pt")]

                @torch.no_grad()
                def predict(record):
                    rows = torch.tensor([record["x"]], dtype=torch.{dtype}).cuda()
                    return (folds[0](rows) + folds[1](rows))[0].float().cpu().tolist()
                """
        }
    )
    project.evaluate(
        """
        import torch
        for name in ("0.pt", "1.pt"):
            torch.save(torch.nn.Sequential(torch.nn.Linear(2, 3)).state_dict(), name)
        """
    )
    records = [{"x": [row / 3, 0.5]} for row in range(4)]
    project.write_records("records.jsonl", records)
    expected = project.predict(records)
    assert "the workers run on CPUs" in project.save(tmp_path / "saved")
    shutil.rmtree(project.root)

    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        np.testing.assert_allclose(predict_concurrently(url, records), expected, atol=5e-3)
        assert sum_metric(url, "ensemble_transform_original_calls_total") == 0
        assert sum_metric(url, "ensemble_model_calls_total", path="cell") == 2 * len(records)


@pytest.mark.parametrize(
    "write",
    [
        'Path("input.txt").write_text(str(record["x"]))',
        pytest.param("""os.system(f"echo {record['x']} > input.txt")""", marks=pytest.mark.slow),
    ],
)
def test_workers_do_not_read_each_other_s_scratch_file(tmp_path, write):
    source = f"""
        import os, time
        from pathlib import Path

        def predict(record):
            {write}
            time.sleep(0.02)
            return float(Path("input.txt").read_text())
        """
    project = Project(tmp_path / "project")
    project.write({"infer.py": source})
    records = [{"x": row + 0.5} for row in range(48)]
    project.write_records("records.jsonl", records[:3])
    project.save(tmp_path / "saved", "--no-verify")
    manifest = tmp_path / "saved/ensemble.yaml"
    manifest.write_text(manifest.read_text().replace("\nspec:\n", "\nspec:\n  serving: {transformWorkers: 3}\n"))
    with serve(manifest) as (url, _):
        assert predict_concurrently(url, records) == [record["x"] for record in records]
