"""A file of a project is stored as it is or not at all, and no secret is stored."""

from __future__ import annotations

import hashlib
import json
import pickle
import random
import string
from pathlib import Path, PurePath

import pytest

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.storing import select_locations, select_variables
from support.stored_projects import list_stored, store, write

SETTINGS = {"THRESHOLD": "0.35", "MODEL_DIR": "models/v2", "DEBUG": "false", "MAX_TOKENS": "512", "NAME": "resnet50"}
LOADER = "from dotenv import load_dotenv\nload_dotenv()"


@pytest.fixture
def root(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def assert_unchanged(index):
    for file in index.files:
        assert file.sha256 == hashlib.sha256(Path(file.path).read_bytes()).hexdigest()


@pytest.mark.parametrize("seed", range(10))
def test_dotenv_becomes_defaults_and_required_names_in_any_notation(root, seed, monkeypatch):
    rng = random.Random(seed)

    def draw():
        return "".join(rng.choices(string.ascii_letters + string.digits, k=32))

    secrets = {"API_KEY": "abc", "DB_PASSWORD": "123456", "SIGNING": draw(), "URL": f"postgres://u:{draw()}@db/x"}
    lines = [f"# OLD_KEY={draw()}", f'PEM="one\n{draw()}=\n"']
    for name, value in (SETTINGS | secrets).items():
        monkeypatch.delenv(name, raising=False)
        quote = rng.choice(["", "'", '"'])
        lines.append(f"{rng.choice(['', 'export '])}{name}={quote}{value}{quote}{rng.choice(['', '  # note'])}")
    rng.shuffle(lines)
    write(root, {"infer.py": LOADER, ".env": rng.choice(["\n", "\r\n"]).join(lines)})

    index, files = store(root, read=["infer.py", ".env"])
    assert list_stored(index, root) == {"infer.py"}
    assert SETTINGS.items() <= files.variables.defaults.items()
    assert set(files.variables.required) == {*secrets, "PEM"}


def test_dotenv_is_rejected_if_it_may_override_the_environment(root, monkeypatch):
    monkeypatch.setenv("LIMIT", "4")
    write(root, {"infer.py": LOADER, ".env": "LIMIT=3\nAPI_KEY=abc"})
    with pytest.raises(SaveError, match=r"^\.env, line 2: "):
        store(root, read=["infer.py", ".env"])


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", 'API_KEY = "s3cr3t-Value9"'),
        ("a.py", "db_password: str = 'Value9'"),
        ("a.py", 'DB_PASS = "Value9"'),
        ("a.py", 'connect(user="app", password="a#Value9")'),
        ("a.py", 'MAPS_KEY = "q7Zp4aB9x2Lm8Value9"'),
        ("a.py", 'key = os.getenv("SERVICE_API_KEY", "s3cr3t-Value9")'),
        ("a.py", 'os.environ["HF_TOKEN"] = "s3cr3t-Value9"'),
        ("a.py", 'connect("mysql://root:Value9@host/db")'),
        ("a.py", 'DSN = "host=db user=app password=Value9"'),
        ("a.py", 'login("hf_abcdefghijklmnopqrstuvwxyzABCDValue9")'),
        ("a.py", 'HEADER = "Token known-Value9"'),
        ("a.py", "SECRET_KEY = 'django-insecure-k#7(x@q!Value9^z&2*w'"),
        ("a.py", 'app.secret_key = "tall green Value9"'),
        ("a.py", 'app.config["JWT_SECRET_KEY"] = "Value9!Value9"'),
        ("a.yaml", "client_secret: Value9"),
        ("a.yaml", "  token: s3cr3t-Value9"),
        ("a.yaml", "pwd: a#Value9  # of the warehouse"),
        ("a.json", '{"port": 1, "accessToken": "s3cr3t-Value9"}'),
        ("a.sh", "export TOKEN=s3cr3t-Value9"),
        ("token.txt", "Value9"),
        ("a.env", "# OLD_KEY=Value9"),
    ],
)
def test_file_with_a_secret_is_left_out_or_rejected_unless_it_is_included(root, name, line, monkeypatch):
    monkeypatch.setenv("TRACKER_TOKEN", "known-Value9")
    write(root, {"infer.py": f"LATER = {name!r}", name: f"\n{line}\n"})
    assert list_stored(store(root, read=["infer.py"])[0], root) == {"infer.py"}

    with pytest.raises(SaveError, match=f"^{name}, line 2: .* --include {name}$") as raised:
        store(root, read=["infer.py", name])
    assert "Value9" not in str(raised.value)

    index, _ = store(root, read=["infer.py", name], include=[name])
    assert list_stored(index, root) == {"infer.py", name}
    assert_unchanged(index)


@pytest.mark.parametrize("offset", [0, 2**20 - 12, 2**20 + 2**17 - 12, 3 * 2**20])
@pytest.mark.parametrize("secret", ["postgres://app:invented@db/x", "host=db Password=invented", "known-Value9"])
def test_secret_is_found_anywhere_in_a_large_file(root, offset, secret, monkeypatch):
    monkeypatch.setenv("TRACKER_TOKEN", "known-Value9")
    (root / "table.bin").write_bytes(b"\n" * offset + secret.encode() + bytes(2**20))
    with pytest.raises(SaveError, match=rf"^table\.bin, line {offset + 1}: "):
        store(root, read=["table.bin"])


def test_large_file_of_random_weights_is_stored(root):
    (root / "weights.bin").write_bytes(random.Random(0).randbytes(2**24))
    assert list_stored(store(root, read=["weights.bin"])[0], root) == {"weights.bin"}


def test_key_in_a_pickle_is_rejected(root):
    (root / "settings.pkl").write_bytes(pickle.dumps({"url": "postgres://app:invented@db/x"}))
    with pytest.raises(SaveError, match=r"^settings\.pkl, "):
        store(root, read=["settings.pkl"])


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", "password = request.form.get(name)"),
        ("a.py", "connect(user=user,password=password, pwd=pwd)"),
        ("a.py", 'INTENTS = ["reset_password", "transfer-money"]'),
        ("a.py", 'URL = f"postgres://{user}:{password}@db"; DSN = f"user=app password={password}"'),
        ("a.py", 'SORT_KEY = "feature_12"; password = ""; is_set = password == "x"'),
        ("a.json", json.dumps({"reset_password": "Identity-Desk", "unk_token": "<|endoftext|>", "token": "something"})),
        ("a.py", '"""Set DATABASE_URL=mysql+pymysql://root:password@localhost:3306/predictions."""'),
        ("a.py", "# postgres://USER:YOUR_PASSWORD@db, redis://:****@cache or amqp://me:[secret]@queue"),
        ("a.py", 'app.secret_key = "change-me-please"; SECRET_KEY = os.environ["SECRET_KEY"]'),
        ("a.json", '{"password": 20786, "secret": 3595}'),
        ("a.yaml", "api_key: ${SERVICE_API_KEY}\npassword: DB_PASSWORD\nsecret:\n  name: db"),
        (".env", "# The limit of a quote.\nLIMIT=3"),
    ],
)
def test_file_without_a_secret_is_stored_as_it_is(root, name, line):
    write(root, {name: line})
    index, _ = store(root, read=[name])
    assert list_stored(index, root) == {name}
    assert_unchanged(index)


@pytest.mark.parametrize(
    "files",
    [
        {"infer.py": "import os\ndef check():\n    return os.getenv('SHOP_LIMIT'), os.environ['SHOP_TOKEN']"},
        {"infer.py": "", "a.yaml": "limit: ${oc.env:SHOP_LIMIT}\ntoken: ${SHOP_TOKEN}"},
        {
            "infer.py": "from pydantic_settings import BaseSettings\n"
            "class Settings(BaseSettings, env_prefix='shop_'):\n    limit: int = 0\n    token: str = ''"
        },
    ],
)
def test_variables_that_only_a_later_record_or_a_library_reads_are_declared(root, files, monkeypatch):
    for name in ("SHOP_LIMIT", "SHOP_TOKEN", "SHOP_OTHER"):
        monkeypatch.setenv(name, "3")
    write(root, files)
    variables = store(root, read=files)[1].variables
    assert {name for name in variables.defaults if name.startswith("SHOP")} == {"SHOP_LIMIT"}
    assert variables.required == ("SHOP_TOKEN",)


def test_variables_are_stored_if_the_code_reads_them_or_they_locate_its_files():
    environment = {
        "LIMIT": "3",
        "API_TOKEN": "abc",
        "UNREAD": "x",
        "STORE": "/mnt/store",
        "CHECKPOINT": "/srv/fraud/a.pt",
        "HF_HOME": "/mnt/hf",
        "PWD": "/srv/fraud",
        "https_proxy": "http://me:invented@proxy",
    }
    roots = [PurePath("/srv/fraud"), PurePath("/mnt/store/models")]
    variables = select_variables(environment, {"LIMIT", "API_TOKEN", "https_proxy"}, roots)
    assert variables.defaults == {"LIMIT": "3", "CHECKPOINT": "/srv/fraud/a.pt"}
    assert variables.required == ("API_TOKEN",)
    located = {name: path for name, path in select_locations(environment, roots, PurePath("/home/u")).items() if path}
    assert located == {"HOME": "/home/u", "HF_HOME": "/mnt/hf", "STORE": "/mnt/store"}
