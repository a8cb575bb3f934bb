"""The bodies of MLflow's and KServe's clients give the members the same rows as V1 records."""

from __future__ import annotations

import json
from random import Random

import numpy as np
import pandas as pd
import pytest

V1 = "/v1/models/digits:predict"
INVOCATIONS = "/invocations"
NUMBERS = {"age": "Integer", "power kw": "Float", "paperless": "Boolean"}
TEXTS = {"city": "String", "note": "Text"}
ORDER = ["age", "city", "power kw", "paperless", "note"]
GOOD = {"age": 40, "city": "10115", "power kw": 90.5, "paperless": True, "note": "a, b"}
GOOD_ROW = [40, 90.5, 1, "10115", "a, b"]


class Table:
    """A gateway with numbers and texts, which records the rows that reach the members."""

    def __init__(self, start, *, positions=(1, 4), **serving):
        inputs = [
            {"name": name, "datatype": datatype, "shape": [len(types)], "columns": [*types]}
            | {"columnTypes": [*types.values()]}
            for name, datatype, types in (("numbers", "FP64", NUMBERS), ("texts", "BYTES", TEXTS))
        ]
        inputs[1] |= {"maxBytes": 16, "positions": positions}
        outputs = [{"name": "y", "datatype": "FP64", "shape": [len(NUMBERS)]}]
        self.served = start(tensors=inputs, outputs=outputs, members=["a"], serving=serving)
        self.served.pipeline.lease = self._lease
        self.served.pipeline.submit = self._submit
        self._leases = []

    def _lease(self, rows, shapes):
        pipeline = self.served.pipeline
        return type(pipeline).lease(pipeline, rows, shapes)

    def _submit(self, lease, options, done):
        pipeline = self.served.pipeline
        self._leases.append([array.tolist() for array in lease.inputs])
        lease.inputs[0][...] = np.nan_to_num(lease.inputs[0])  # JSON cannot return NaN
        type(pipeline).submit(pipeline, lease, options, done)

    def send(self, body, path=V1, lane="fast"):
        """Return the rows that the members got, with None for null, or the message of a 400 response."""
        if isinstance(body, str):
            response = self.served.post(body.encode(), lane, path=path, Content_Type="text/csv; charset=utf-8")
        else:
            response = self.served.post_json(body, lane, path=path)
        if response.status == 400:
            return response.json["error"]
        assert response.status == 200, response.body
        numbers, texts = self._leases.pop()
        assert len(response.json["predictions"]) == len(numbers)
        return [
            [None if np.isnan(x) else x for x in own]
            + [None if x.decode() in ("", "\uffff") else x.decode() for x in words]
            for own, words in zip(numbers, texts, strict=True)
        ]


def draw_frame(random, rows):
    choices = {
        "age": [0, -7, 2**40, None],
        "city": ["007", "Tromsø", "110.0", "a b", None],
        "power kw": [0.1, -1e-7, 3.0, None],
        "paperless": [True, False, None],
        "note": ['say "hi"', "x;y,z", "12", None],
    }
    return pd.DataFrame(
        [{name: random.choice(values) for name, values in choices.items()} for _ in range(rows)], dtype=object
    )


def list_bodies(frame):
    """Return the route and the body of each layout, as pandas and the clients' documentation write them."""
    records = frame.to_dict("records")
    shuffled = frame[ORDER[::-1]].assign(extra=1)
    return {
        "dataframe_records": (INVOCATIONS, {"dataframe_records": shuffled.to_dict("records")}),
        "dataframe_split": (INVOCATIONS, {"dataframe_split": shuffled.to_dict("split"), "params": {}}),
        "split without names": (INVOCATIONS, {"dataframe_split": {"data": frame.to_numpy().tolist()}}),
        "MLflow's instances": (INVOCATIONS, {"instances": records}),
        "MLflow's instances by column": (INVOCATIONS, {"instances": frame.to_dict("list")}),
        "MLflow's inputs by column": (INVOCATIONS, {"inputs": frame.to_dict("list")}),
        "MLflow's inputs by row": (INVOCATIONS, {"inputs": records}),
        "CSV": (INVOCATIONS, shuffled.to_csv(index=False)),
        "CSV with an index": (INVOCATIONS, "\ufeff" + frame.to_csv(lineterminator="\r\n")),
        "lists": (V1, {"instances": frame.to_numpy().tolist()}),
        "frames by index": (V1, {"inputs": [frame[:1].to_dict(), frame[1:].to_dict()]}),
        "frames of lists": (V1, {"inputs": [frame[:1].to_dict("list"), frame[1:].to_dict("list")]}),
        "frames of records": (V1, {"instances": [records[:1], records[1:]]}),
    }


def test_every_layout_gives_the_rows_of_records(start, lane):
    table = Table(start)
    for seed in range(10):
        random = Random(seed)
        frame = draw_frame(random, random.choice([2, 3, 60]))
        expected = frame[[*NUMBERS, *TEXTS]].to_numpy().tolist()

        assert table.send({"instances": frame.to_dict("records")}) == expected
        for layout, (path, body) in list_bodies(frame).items():
            assert table.send(body, path, lane) == expected, (seed, layout)


def test_large_split_frame_keeps_its_column_order(start):
    columns = [f"c{index}" for index in range(400)]
    served = start(
        tensors=[{"name": "x", "datatype": "FP64", "shape": [400], "columns": columns}],
        members=["a"],
        outputs=[{"name": "y", "datatype": "FP64", "shape": [400]}],
    )
    frame = pd.DataFrame(np.random.default_rng(0).normal(size=(60, 400)), columns=columns)

    response = served.post_json({"dataframe_split": frame[columns[::-1]].to_dict("split")}, path=INVOCATIONS)

    np.testing.assert_array_equal(response.json["predictions"], frame)


@pytest.mark.parametrize("rows", [1, 64], ids=["packed", "by column"])
def test_lossless_spellings_are_converted(start, rows):
    table = Table(start)
    spelled = {"age": " 40", "city": 10115, "power kw": "9.05e1", "paperless": "True", "note": "a, b"}
    wide = [spelled] * rows + [GOOD] * (rows == 1)
    table.served.pipeline.max_rows = 64

    assert table.send({"instances": wide}) == [GOOD_ROW] * len(wide)
    assert table.send({"instances": [GOOD | {"age": "", "power kw": "NaN"}]})[0][:2] == [None, None]


@pytest.mark.parametrize(
    "change",
    [
        {"age": "40.5"},
        {"power kw": "1,234"},
        {"power kw": "12 kW"},
        {"paperless": "yes"},
        {"city": 110.0},
        {"city": True},
    ],
    ids=str,
)
def test_spelling_that_could_lose_something_is_rejected(start, change):
    (name,) = change

    assert f"column '{name}'" in Table(start).send({"instances": [GOOD, GOOD | change]})


def test_numbers_in_strings_fill_an_input_without_types(start):
    served = start(
        tensors=[{"name": "x", "datatype": "FP32", "shape": [2], "columns": ["a", "b"]}],
        members=["a"],
        outputs=[{"name": "y", "datatype": "FP32", "shape": [2]}],
    )

    response = served.post_json({"instances": [{"a": "1.5", "b": 2}, {"a": 3, "b": "4"}]}, path=V1)

    assert response.json["predictions"] == [[1.5, 2], [3, 4]]
    assert served.post_json({"instances": [{"a": "many", "b": 2}]}, path=V1).status == 400


def omit(*names):
    return {name: value for name, value in GOOD.items() if name not in names}


def test_only_optional_columns_may_be_omitted(start):
    table = Table(start, optionalColumns=["power kw", "note"])
    without_both = [40, None, 1, "10115", None]

    assert table.send({"instances": [omit("power kw", "note")]}) == [without_both]
    assert table.send({"instances": [omit("power kw", "note"), GOOD]}) == [without_both, GOOD_ROW]
    assert table.send({"instances": [omit("power kw") | {"Power_kW": 90.5}]}) == [GOOD_ROW]
    assert table.send("age,city,paperless\n40,10115,true\n", INVOCATIONS) == [without_both]
    assert "missing columns: age" in table.send({"instances": [omit("age")]})
    assert "instances[1]: missing column 'age'" in table.send({"instances": [GOOD, omit("age")]})
    assert "missing columns: age" in table.send("city,paperless\n10115,true\n", INVOCATIONS)
    assert table.served.get("/openapi.json").json["components"]["schemas"]["Record"]["required"] == [
        "age",
        "paperless",
        "city",
    ]


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ({"dataframe_split": {"columns": ["age", "age"], "data": [[1, 2]]}}, "given twice"),
        ({"dataframe_split": {"columns": ORDER, "data": [[1, 2]]}}, "data[0]: expected an array of 5 values"),
        ({"dataframe_split": [GOOD]}, "dataframe_split: expected"),
        ({"dataframe_records": []}, "at least one row"),
        ({"dataframe_records": [GOOD], "dataframe_split": {}}, "exactly one"),
        ({"dataframe_records": [GOOD] * 65}, "at most 64"),
        (GOOD, "exactly one"),
        ({"inputs": [{"age": {"0": 1}}, GOOD]}, "inputs[1]"),
        (pd.DataFrame([GOOD] * 65).to_csv(), "at most 64 rows"),
        (",".join(ORDER) + "\n", "no rows"),
        (",".join(ORDER) + "\n1,2,3,true,x\n1,2\n", "line 3"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_malformed_body_is_rejected_with_its_cause(start, body, cause):
    assert cause in Table(start).send(body, INVOCATIONS)


def test_list_is_rejected_if_the_order_of_the_columns_is_unknown(start):
    assert "`positions`" in Table(start, positions=None).send({"instances": [[GOOD[name] for name in ORDER]]})


@pytest.mark.parametrize(
    ("output", "setting", "predictions"),
    [
        ({"shape": [2], "kind": "Binary"}, None, [[0.25, 0.75], [0.5, 0.125]]),
        ({"shape": [2], "kind": "Binary"}, "Probability", [0.75, 0.125]),
        ({"shape": [2], "kind": "Binary"}, "Label", [1, 0]),
        ({"shape": [2], "kind": "MultiClass", "classes": ["stays", "leaves"]}, "Label", ["leaves", "stays"]),
        ({"shape": [1], "kind": "Regression"}, None, [0.75, 0.125]),
    ],
)
def test_mlflow_response_is_that_of_predict(start, lane, output, setting, predictions):
    rows = [row[-output["shape"][0] :] for row in ([0.25, 0.75], [0.5, 0.125])]
    served = start(
        tensors=[{"name": "x", "datatype": "FP32", "shape": output["shape"]}],
        outputs=[{"name": "y", "datatype": "FP32", **output}],
        members=["a"],
        serving={"mlflowPredictions": setting},
    )

    for extra in ({}, {"params": {"priority": 1}}):
        assert served.post_json({"inputs": rows, **extra}, lane, path=INVOCATIONS).json == {"predictions": predictions}
    assert served.post_json({"inputs": rows}, lane, path=V1).json == {"outputs": rows}


def test_mlflow_routes_have_the_guards_of_the_others(start, lane, tmp_path):
    (tmp_path / "keys").write_text("shop=0123456789abcdef\n")
    served = start(serving={"apiKeys": {"file": str(tmp_path / "keys")}, "maxBodyMib": 1})
    body = json.dumps({"inputs": [[1, 2, 3, 4]]}).encode()
    key = {"Authorization": "Bearer 0123456789abcdef"}

    assert served.post(body, lane, path=INVOCATIONS).status == 401
    assert served.post(body, lane, path=INVOCATIONS, **key).status == 200
    assert served.exchange(served.head(bytes(2**20 + 1), lane, path=INVOCATIONS, **key)).status == 413
    assert served.get("/version").status == 401
    assert served.get("/ping").status == served.get("/health").status == 200
    served.pipeline.reason = "a has no worker"
    assert served.get("/ping").status == served.get("/health").status == 503


def test_version_is_that_of_the_server(start):
    served = start()

    assert served.get("/version").body.decode() == served.get("/v2").json["version"]


def test_explanations_are_off_without_a_background(served):
    response = served.post_json({"instances": [[1, 2, 3, 4]]}, path="/v1/models/digits:explain")
    ignored = served.post_json({"instances": [[1, 2, 3, 4]], "parameters": {"explain": True}}, path=V1).json

    assert response.status == 404 and "--explain" in response.json["error"]
    assert ignored["predictions"] and "--explain" in ignored["parameters"]["hint"]
