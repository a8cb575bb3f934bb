"""Which files of a project are stored, and what the private copy does with them."""

from __future__ import annotations

import os
import random
import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from ensemble_runtime.config.transforms.functions import AppOptions
from ensemble_runtime.programs.functions.project.index import Entry, relocate_paths
from ensemble_runtime.programs.functions.project.private_copy import locate, write_copy
from support.stored_projects import list_stored, store, write

MIB = 2**20


def restore(index, files, folder):
    with zipfile.ZipFile(files.stored.files["project"]) as archive:
        write_copy(index, archive, files.stored.files, folder)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


KEPT = {
    "infer.py": "import env.settings\nFOLDERS = ['tokenizer', 'logs/run1']",
    "weights/coast.pt": 9 * MIB,
    "data/models/coast.pkl": 9 * MIB,
    "data/labels.csv": "a,b",
    "logs/run1/best.ckpt": 100,
    "logs/run1/hparams.yaml": "depth: 3",
    "tokenizer/added_tokens.json": "{}",
    "tokenizer/id2token.json": "{}",
    "env/settings.py": "def load():\n    import rare",
    "rare.py": "RATES = 'rates.toml'",
    "rates.toml": "",
}
LEFT_OUT = {
    ".git/HEAD": "",
    "py311/pyvenv.cfg": "",
    "py311/lib/big.py": "",
    "lib/__pycache__/a.pyc": "",
    "last-week/.generated.json": "{}",
    "out/notes.txt": "",
    "train.log": "",
    "logs/requests.jsonl": "",
    ".env": "A=1",
    "deploy/id_rsa": "",
    "config/credentials.json": "{}",
    "data/train.csv": 9 * MIB,
    "data/x_train.npy": 9 * MIB,
    "explore.ipynb": "{}",
    "train.py": "EXPORT = 'customers.csv'",
    "customers.csv": "",
    "deploy/values.yaml": "",
}


def test_folder_is_stored_except_for_what_no_server_needs(root):
    write(root, KEPT | LEFT_OUT | {".gitignore": "*.pt"})
    index, files = store(root, read=["infer.py", "data/labels.csv"])
    assert list_stored(index, root) == set(KEPT)
    for name in (".git/", "py311/", "train.log", ".env", "data/train.csv", "last-week/"):
        assert name in "\n".join(files.lines)


def test_opened_file_and_its_peers_are_no_data_set(root):
    write(root, {"maps/north.csv": 9 * MIB, "maps/coast.csv": 12 * MIB, ".cache/vectors.bin": 9, ".cache/old.bin": 9})
    index, _ = store(root, passed=["maps/north.csv"], read=[".cache/vectors.bin"])
    assert list_stored(index, root) == {"maps/north.csv", "maps/coast.csv", ".cache/vectors.bin"}


def test_many_small_photos_are_a_data_set_whose_folders_stay(root):
    write(root, {f"photos/{row % 3}/{row}.jpg": 2**17 for row in range(150)} | {"assets/logo.jpg": 9})
    write(root, {"infer.py": "SUFFIX = '.jpg'"})
    index, _ = store(root, read=["infer.py"])
    assert list_stored(index, root) == {"infer.py", "assets/logo.jpg"}
    assert sorted(index.listings[str(root / "photos")]) == ["0", "1", "2"]


@pytest.mark.parametrize(("count", "sent"), [(16, []), (2, ["sample/0.npy"])])
def test_unopened_arrays_of_inputs_are_left_out_but_not_those_of_a_model(root, count, sent):
    weights = {f"{folder}/{row}.npy": 9 for folder in ("folds", "regions") for row in range(16)}
    write(root, weights | {f"live/scan-{row}.npy": 9 for row in range(count)} | dict.fromkeys(sent, 9))
    index, _ = store(root, read=["regions/0.npy"], sent=sent)
    assert list_stored(index, root) == set(weights)


def test_output_that_a_library_appends_to_is_left_out(root):
    write(root, {"predictions.csv": "an earlier client", "downloaded.bin": 9})
    index, _ = store(
        root, passed=["predictions.csv"], written=["predictions.csv", "downloaded.bin"], read=["downloaded.bin"]
    )
    assert list_stored(index, root) == {"downloaded.bin"}


@pytest.mark.parametrize(
    "statement",
    [
        "open('logs/feedback.csv', 'a')",
        "PATH = BASE / 'logs' / 'feedback.csv'\nPATH.open('a', newline='')",
        "def add(self):\n    self.path = 'logs/feedback.csv'\n    frame.to_csv(self.path, mode='a')",
    ],
)
def test_file_that_another_route_appends_to_keeps_its_past(root, statement):
    source = f"{statement}\nOLD = 'logs/old.csv'"
    write(root, {"infer.py": source, "logs/feedback.csv": "customer\n", "logs/old.csv": ""})
    index, files = store(root, read=["infer.py"], app=AppOptions(path="/predict"))
    assert list_stored(index, root) == {"infer.py", "logs/feedback.csv"}
    assert any("earlier rows" in line and "logs/feedback.csv" in line for line in files.lines)
    assert list_stored(store(root, read=["infer.py"])[0], root) == {"infer.py"}


def test_database_that_a_running_service_has_open_is_stored_with_its_latest_rows(root, tmp_path):
    write(root, {"infer.py": "DATABASE = 'app.db'"})
    with closing(sqlite3.connect(root / "app.db")) as database:
        database.executescript(f"pragma journal_mode=wal; create table t (path); insert into t values ('{root}/a')")
        index, files = store(root, read=["infer.py"])
    assert list_stored(index, root) == {"infer.py", "app.db"}
    restore(index, files, tmp_path / "copy")
    with closing(sqlite3.connect(locate(tmp_path / "copy", str(root / "app.db")))) as database:
        assert database.execute("select path from t").fetchall() == [(f"{root}/a",)]


def test_patterns_override_the_defaults_but_only_its_own_name_stores_a_secret(root):
    write(root, {"data/train.csv": 9 * MIB, "old/a.pt": 9, "old/keep.pt": 9, "conf/.env": "K=1", "conf/a.key": "k"})
    index, files = store(root, include=["data", "old/keep.pt", "conf", "conf/a.key"], exclude=["old", "*.tmp"])
    assert list_stored(index, root) == {"data/train.csv", "old/keep.pt", "conf/a.key"}
    assert ["*.tmp" in warning for warning in files.warnings] == [True]


def test_links_are_followed_and_loops_are_not(root, tmp_path):
    write(tmp_path, {"disk/fold0.pt": 9})
    (root / "weights").symlink_to(tmp_path / "disk")
    (root / "loop").symlink_to(tmp_path)
    (root / "broken").symlink_to(tmp_path / "none")
    assert list_stored(store(root)[0], root) == {"weights/fold0.pt"}


def test_named_folder_from_elsewhere_comes_along_but_not_the_one_above_the_project(root, tmp_path):
    write(tmp_path, {"store/north/m.txt": "n", "store/coast/m.txt": "c", "other/a.txt": "", "single.bin": 9})
    write(root, {"config.yaml": f"models: {tmp_path}/store\nother: {tmp_path}-old\n"})
    index, files = store(
        root,
        read=["config.yaml"],
        passed=["../store/north/m.txt", "../single.bin"],
        named=["../store", "..", "../other"],
    )
    assert list_stored(index, root) == {"config.yaml", "../store/north/m.txt", "../store/coast/m.txt", "../single.bin"}

    restore(index, files, tmp_path / "copy")
    models, other = locate(tmp_path / "copy", str(root / "config.yaml")).read_text().split()[1::2]
    assert Path(models, "coast/m.txt").read_text() == "c"
    assert Path(models).is_relative_to(tmp_path / "copy")
    assert other == f"{tmp_path}-old"


def test_shared_cache_gives_only_the_models_that_the_code_names(root, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    for name in ("models--acme--small-v2", "models--acme--small", "datasets--acme--customers"):
        write(tmp_path / "hub" / name, {"refs/main": "abc", "snapshots/abc/model.safetensors": 9})
    write(root, {"infer.py": "LATER = 'acme/small-v2'", "../hub/version.txt": "1"})
    index, _ = store(root, read=["infer.py", "../hub/version.txt"], listed=["../hub"])
    assert {Path(name).parts[2] for name in list_stored(index, root) - {"infer.py"}} == {
        "version.txt",
        "models--acme--small-v2",
    }


def test_file_near_the_limit_does_not_change_the_number_of_large_files(root):
    write(root, {"a.pt": 5 * MIB, "b.pt": MIB + 1})
    assert len(store(root)[1].stored.digests) == 2
    write(root, {"b.pt": MIB - 1})
    assert len(store(root, earlier=2)[1].stored.digests) == 2
    assert len(store(root)[1].stored.digests) == 1


@pytest.mark.parametrize("seed", range(5))
def test_copy_has_the_content_the_times_and_the_modes_of_any_tree(root, tmp_path, seed):
    rng = random.Random(seed)
    names = {"/".join(rng.choices(["a", "ü b", "-c"], k=rng.randint(1, 3))) + f"{row}.bin" for row in range(12)}
    for name in sorted(names):
        write(root, {name: rng.choice([0, 40, 40, MIB])})
        os.utime(root / name, ns=(0, rng.randrange(10**18)))
        (root / name).chmod(rng.choice([0o644, 0o755]))
    restore(*store(root), tmp_path / "copy")

    def describe(path):
        return path.read_bytes(), path.stat().st_mtime_ns, os.access(path, os.X_OK)

    for name in names:
        assert describe(locate(tmp_path / "copy", str(root / name))) == describe(root / name)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("open('/data/m.pkl')", "open('/R/data/m.pkl')"),
        ("sqlite:////data/a.db", "sqlite:////R/data/a.db"),
        ("dir: /data", "dir: /R/data"),
        ("'/database'", "'/database'"),
        ("f'{base}/data/x' + './data' + '~/data' + 'a/data'", "f'{base}/data/x' + './data' + '~/data' + 'a/data'"),
    ],
)
def test_only_whole_absolute_paths_are_relocated(text, expected):
    assert relocate_paths(text.encode(), ["/data"], "/R").decode() == expected


def test_index_rejects_a_path_that_would_leave_the_copy():
    with pytest.raises(ValueError, match="absolute path"):
        Entry(module="m", attribute="f", working_folder="/a/../../etc", import_paths=())
