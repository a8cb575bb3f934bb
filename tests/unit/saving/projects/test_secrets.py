"""No secret of a project is stored, and its other settings stay."""

from __future__ import annotations

import io
import json
import random
import string
from pathlib import PurePath

import dotenv
import pytest

from ensemblectl.saving.project.files.environment import select_variables
from ensemblectl.saving.project.files.redaction import PLACEHOLDER, redact_credential_file, redact_text

SETTINGS = {"THRESHOLD": "0.35", "MODEL_DIR": "models/v2", "DEBUG": "false", "MAX_TOKENS": "512", "NAME": "resnet50"}


@pytest.mark.parametrize("seed", range(20))
def test_dotenv_keeps_its_settings_and_loses_its_secrets_in_any_notation(seed):
    rng = random.Random(seed)

    def draw():
        return "".join(rng.choices(string.ascii_letters + string.digits, k=32))

    secrets = {"API_KEY": "abc", "DB_PASSWORD": "123456", "SIGNING": draw(), "URL": f"postgres://u:{draw()}@db/x"}
    lines = [f"# OLD_KEY={(old := draw())}", f'PEM="one\n{(part := draw())}=\n"']
    for name, value in (SETTINGS | secrets).items():
        quote = rng.choice(["", "'", '"'])
        lines.append(f"{rng.choice(['', 'export '])}{name}={quote}{value}{quote}{rng.choice(['', '  # note'])}")
    rng.shuffle(lines)

    text = redact_credential_file(rng.choice(["\n", "\r\n"]).join(lines)).text
    assert dotenv.dotenv_values(stream=io.StringIO(text)) == SETTINGS | dict.fromkeys([*secrets, "PEM"], PLACEHOLDER)
    assert old not in text
    assert part not in text


def test_json_and_bare_credentials_keep_only_their_structure():
    redacted = redact_credential_file('{"port": 5432, "auth": {"token": "abc"}, "keys": ["x"]}')
    assert json.loads(redacted.text) == {"port": 5432, "auth": {"token": PLACEHOLDER}, "keys": [PLACEHOLDER]}
    assert redact_credential_file("plainpassword\n").text == PLACEHOLDER


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", 'API_KEY = "{}"'),
        ("a.py", "db_password: str = '{}'"),
        ("a.py", 'key = os.getenv("SERVICE_API_KEY", "{}")'),
        ("a.py", 'connect("mysql://root:{}@host/db")'),
        ("a.py", 'login("hf_abcdefghijklmnopqrstuvwxyzABCD{}")'),
        ("a.yaml", "client_secret: {}"),
        ("a.json", '{{"accessToken": "{}"}}'),
        ("a.sh", "export TOKEN={}"),
    ],
)
def test_secret_in_code_is_replaced(name, line):
    redacted = redact_text(line.format("s3cr3t-Value9"), PurePath(name), ())
    assert "Value9" not in redacted.text
    assert PLACEHOLDER in redacted.text
    assert redacted.names


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", "password = request.form.get(name)"),
        ("a.py", 'INTENTS = ["reset_password", "transfer-money"]'),
        ("a.json", '{"change_password": "account_settings", "unk_token": "<|endoftext|>", "token": "something"}'),
        ("a.yaml", "api_key: ${SERVICE_API_KEY}"),
        ("a.yaml", "api_key: SERVICE_API_KEY"),
    ],
)
def test_code_without_a_secret_is_unchanged(name, line):
    assert redact_text(line, PurePath(name), ()).text == line


def test_variables_are_stored_if_the_code_reads_them_or_they_locate_its_files():
    environment = {
        "LIMIT": "3",
        "API_TOKEN": "abc",
        "UNREAD": "x",
        "STORE": "/mnt/store",
        "CHECKPOINT": "/srv/fraud/a.pt",
        "HF_HOME": "/mnt/hf",
        "PWD": "/srv/fraud",
    }
    roots = [PurePath("/srv/fraud"), PurePath("/mnt/store/models")]
    variables = select_variables(environment, {"LIMIT", "API_TOKEN"}, roots, PurePath("/home/u"))
    assert variables.defaults == {"LIMIT": "3", "API_TOKEN": PLACEHOLDER, "CHECKPOINT": "/srv/fraud/a.pt"}
    assert variables.withheld == ["API_TOKEN"]
    located = {name: path for name, path in variables.locations.items() if path}
    assert located == {"HOME": "/home/u", "HF_HOME": "/mnt/hf", "STORE": "/mnt/store"}
