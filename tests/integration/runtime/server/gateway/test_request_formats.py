"""V1 requests, one tensor per column, image bodies, and infinite inputs in every form."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
from PIL import Image
from tritonclient.utils import InferenceServerException, np_to_triton_dtype, serialize_byte_tensor

from ensemble_runtime.util.images.image_formats import FORMAT_NAMES, IMAGE_FORMATS
from ensemble_runtime.util.images.layouts import ImageLayout
from ensemblectl.clients.gateway.server import discover_model
from ensemblectl.data.images import list_images
from ensemblectl.util.choices import PixelRange

Start = Callable[..., Any]
V1 = "/v1/models/digits:predict"
INFER = "/v2/models/digits/infer"
COLUMNS = ["age", "fare_paid", "alone"]


def start_echo(start: Start, *tensors: dict[str, Any], **changes: Any) -> Any:
    """Start a gateway with one member, whose outputs y0, y1 ... are its inputs."""
    outputs = [{k: v for k, v in x.items() if k != "columns"} | {"name": f"y{i}"} for i, x in enumerate(tensors)]
    values = {"predictions": "Values"}
    return start(tensors=list(tensors), outputs=outputs, members=["a"], combination=values, **changes)


def make_tensor(name: str, datatype: str, *shape: int, **fields: Any) -> dict[str, Any]:
    return {"name": name, "datatype": datatype, "shape": list(shape), **fields}


def make_column(name: str, datatype: str, *data: Any) -> dict[str, Any]:
    return make_tensor(name, datatype, len(data), 1, data=list(data))


def get_error(response: Any, status: int = 400) -> str:
    assert response.status == status, response.body
    return str(response.json["error"])


@pytest.fixture
def table(start: Start) -> Any:
    """A gateway whose input has named columns, with gRPC."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    return start_echo(start, make_tensor("x", "FP32", 3, columns=COLUMNS), serving={"grpcPort": port})


def infer_over_grpc(served: Any, arrays: dict[str, Any]) -> Any:
    inputs = [
        tritonclient.grpc.InferInput(name, list(x.shape), np_to_triton_dtype(x.dtype)).set_data_from_numpy(x)
        for name, x in arrays.items()
    ]
    with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{served.config.serving.grpc_port}") as client:
        return client.infer("digits", inputs).as_numpy("y0")


def test_v1_accepts_rows_objects_and_the_columnar_format(served: Any) -> None:
    rows, expected = [[1, 2, 3, 4], [5, 6, 7, 8.5]], [[2, 3, 4, 5], [6, 7, 8, 9.5]]
    for path in (V1, "/v1/models/digits/versions/3:predict"):
        assert served.post_json({"instances": rows}, path=path).json == {"predictions": expected}
    assert served.post_json({"instances": [{"x": row} for row in rows]}, path=V1).json == {"predictions": expected}
    assert served.post_json({"inputs": rows, "signature_name": ""}, path=V1).json == {"outputs": expected}
    assert served.post_json({"inputs": {"x": rows}}, path=V1).json == {"outputs": expected}
    assert served.get("/v1/models").json == {"models": ["digits"]}
    assert served.get("/v1/models/digits").json == {"name": "digits", "ready": True}
    assert served.get("/v2/models/stats").json["model_stats"][0]["inference_count"] == 10


def test_v1_names_several_inputs_and_outputs(start: Start) -> None:
    served = start_echo(
        start, make_tensor("id", "INT64"), make_tensor("text", "BYTES", 1), make_tensor("ok", "BOOL", 2)
    )
    instances = [{"id": 2**60 + 1, "text": "é", "ok": [True, False]}, {"ok": [False] * 2, "text": ["b"], "id": 3}]
    assert "'text'" in get_error(served.post_json({"instances": instances}, path=V1))
    instances[1]["text"] = "b"
    assert served.post_json({"instances": instances}, path=V1).json["predictions"] == [
        {"y0": 2**60 + 1, "y1": ["é"], "y2": [True, False]},
        {"y0": 3, "y1": ["b"], "y2": [False, False]},
    ]
    columns = {"id": [4.0], "text": ["c"], "ok": [[True, True]]}
    assert served.post_json({"inputs": columns}, path=V1).json["outputs"] == {"y0": [4], "y1": [["c"]], "y2": [[1, 1]]}
    assert "4.5 in row 0" in get_error(served.post_json({"inputs": columns | {"id": [4.5]}}, path=V1))


def test_v1_infers_the_shape_of_small_and_large_requests(start: Start) -> None:
    served = start_echo(start, make_tensor("x", "FP32", -1, -1, -1, maxLength=200))
    random = np.random.default_rng(0)
    for shape in [(1, 1, 1, 1), (1, 150, 120, 1), (9000 // 200, 1, 200, 1), *random.integers(1, 14, (12, 4))]:
        array = random.random(shape, np.float32)
        rows = array.tolist()
        for document in ({"instances": rows}, {"instances": [{"x": row, "note": '":[1]'} for row in rows]}):
            response = served.post(json.dumps(document, indent=int(shape[1]) % 2 or None).encode(), path=V1)
            np.testing.assert_array_equal(np.array(response.json["predictions"], np.float32), array, strict=True)
    wide = np.ones((1, 100, 200)).tolist()
    for ragged in ([wide, np.ones((1, 200, 100)).tolist()], [wide, [wide[0][1:]]]):
        for instances in (ragged, [{"x": row} for row in ragged]):
            get_error(served.post_json({"instances": instances}, path=V1))


def test_v1_rejects_invalid_requests(served: Any) -> None:
    for document, term in [
        ({}, "instances"),
        ({"instances": []}, "at least one row"),
        ({"instances": [1, 2, 3, 4]}, "expected [4]"),
        ({"instances": [[]]}, "expected [4]"),
        ({"instances": [[1, 2, 3, 4], [1, 2, 3]]}, "equal length"),
        ({"instances": [[1, 2, 3, "four"]]}, "got text"),
        ({"instances": [[1, 2, 3, 1e39]]}, "FP32"),
        ({"instances": [[1, 2, 3, 4]] * 65}, "64"),
        ({"instances": [{"x": [1, 2, 3, 4]}, 5]}, "instances[1]"),
        ({"instances": [{}]}, "'x'"),
        ({"inputs": {}}, "'x'"),
        ({"inputs": [make_tensor("x", "FP32", 1, 4, data=[1, 2, 3, 4])]}, "/infer"),
    ]:
        assert term in get_error(served.post_json(document, path=V1)), document
    assert V1 in get_error(served.post_json({"instances": [[1, 2, 3, 4]]}))


def test_not_found_names_the_inference_url(served: Any) -> None:
    for path in ("/predict", "/predictions/digits", "/v1/models/digits:classify", "/v1/models/other:predict"):
        assert INFER in get_error(served.post(b"{}", path=path), 404)


def test_new_routes_are_guarded(start: Start, tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("alice=alice-0123456789\n")
    served = start(serving={"apiKeys": {"file": str(tmp_path / "keys")}, "maxBodyMib": 1})
    key = {"Authorization": "Bearer alice-0123456789"}
    for path, body in ((V1, b'{"instances": [[1, 2, 3, 4]]}'), ("/v2/ensemble/table", b"a,b,c,d\n1,2,3,4\n")):
        assert served.post(body, path=path).status == 401
        assert served.post(body, path=path, **key).status == 200
        assert served.post(body, path=path, Content_Length=2 << 20, **key).status == 413
    assert served.get("/v1/models").status == 401
    assert served.get("/v1/models/digits").status == 200
    assert "digits" not in get_error(served.get("/v1/models/other"), 404)


def test_columns_match_by_name_in_every_protocol(table: Any, lane: str) -> None:
    expected = [[22, 7.25, 1], [38, 71.5, 0]]
    arrays = {
        "name": np.array([["Ann"], ["Bob"]], object),
        "alone": np.array([[True], [False]]),
        "id": np.array([[8], [9]]),
        "Fare paid": np.array([[7.25], [71.5]]),
        "age": np.array([22, 38]),
    }
    heads = [make_tensor(name, np_to_triton_dtype(x.dtype), *x.shape) for name, x in arrays.items()]
    inputs = [head | {"data": x.ravel().tolist()} for head, x in zip(heads, arrays.values(), strict=True)]
    for parameters in ({}, {"content_type": "pd"}):
        response = table.post_json({"parameters": parameters, "inputs": inputs}, lane).json
        assert response["outputs"][0]["data"] == np.ravel(expected).tolist() and "parameters" not in response

    raw = [serialize_byte_tensor(x).item() if x.dtype == object else x.tobytes() for x in arrays.values()]
    inputs = [head | {"parameters": {"binary_data_size": len(x)}} for head, x in zip(heads, raw, strict=True)]
    for _ in range(2):  # the second header comes from the parse cache
        response = table.post_binary({"inputs": inputs}, b"".join(raw), lane).json
        assert response["outputs"][0]["data"] == np.ravel(expected).tolist()

    assert infer_over_grpc(table, arrays).tolist() == expected
    records = [{name: x.ravel().tolist()[row] for name, x in arrays.items()} for row in range(2)]
    records[0]["only here"] = {"nested": None}
    assert table.post_json({"instances": records}, path=V1).json == {"predictions": expected}


def test_invalid_columns_are_named(table: Any) -> None:
    age, fare, alone = (
        make_column("age", "INT64", 1),
        make_column("fare_paid", "FP64", 2),
        make_column("alone", "BOOL", True),
    )
    for inputs, term in [
        ([age], "missing columns: fare_paid, alone"),
        ([age, age, fare, alone], "'age' is given twice"),
        ([age, make_column("fare_paid", "BYTES", "two"), alone], "'fare_paid': got text"),
        ([age, make_column("fare_paid", "FP64", 2, 3), alone], "'fare_paid': got 2 rows"),
        ([age, make_tensor("fare_paid", "FP64", 1, 2, data=[2, 3]), alone], "'fare_paid': got 2 values per row"),
        ([age, fare | {"datatype": "double"}, alone], "inputs[1].datatype"),
    ]:
        assert term in get_error(table.post_json({"inputs": inputs}))
    records = [dict.fromkeys(COLUMNS, 1), {"age": 1, "alone": 1}]
    assert "instances[1]: missing column 'fare_paid'" in get_error(table.post_json({"instances": records}, path=V1))


def test_unnamed_columns_are_taken_by_position_with_a_hint(served: Any) -> None:
    inputs = [make_column(name, "FP64", value) for value, name in enumerate("dcba")]
    response = served.post_json({"inputs": inputs}).json
    assert response["outputs"][0]["data"] == [1, 2, 3, 4] and "position: d, c, b, a" in response["parameters"]["hint"]
    assert "got 5" in get_error(served.post_json({"inputs": [make_column("id", "INT64", 7), *inputs]}))


def test_data_frame_is_cast_to_one_input_per_column(start: Start) -> None:
    served = start_echo(start, make_tensor("age", "FP32", 1), make_tensor("city", "BYTES", 1))
    inputs = [make_column("city", "BYTES", "Oslo", "Rome"), make_column("age", "FP64", 1.5, None)]
    document = {"parameters": {"content_type": "pd", "binary_data_output": True}, "inputs": inputs}
    tensors = served.post_json(document).tensors
    np.testing.assert_array_equal(np.frombuffer(tensors[:8], np.float32), [1.5, np.nan])
    assert tensors[8:] == b"\4\0\0\0Oslo\4\0\0\0Rome"


def test_infinite_input_names_row_and_column_in_every_protocol(table: Any, lane: str) -> None:
    array = np.array([[1, 2, 3], [np.nan, -np.inf, 6]], np.float32)
    tensor = make_tensor("x", "FP32", 2, 3)
    as_json = json.dumps({"inputs": [tensor | {"data": array.tolist()}]})
    columns = [make_column(name, "FP64", *values) for name, values in zip(COLUMNS, array.T.tolist(), strict=True)]
    for response in (
        table.post_binary({"inputs": [tensor | {"parameters": {"binary_data_size": 24}}]}, array.tobytes(), lane),
        table.post(as_json.encode(), lane),
        table.post(as_json.replace("Infinity", "1e999").replace("NaN", "4").encode(), lane),
        table.post((as_json + " " * 70_000).encode(), lane),
        table.post_json({"inputs": columns}, lane),
        table.post_json({"instances": array.tolist()}, path=V1),
    ):
        assert "row 1, column 'fare_paid'" in get_error(response)
    with pytest.raises(InferenceServerException, match=r"INVALID_ARGUMENT.*row 1, column 'fare_paid'"):
        infer_over_grpc(table, {"x": array})
    assert not table.pipeline.seen


@pytest.mark.filterwarnings("ignore:invalid value encountered")
@pytest.mark.parametrize("datatype", ["FP16", "FP32", "FP64"])
def test_infinity_is_found_at_any_size_and_nothing_else_is(start: Start, datatype: str) -> None:
    served = start_echo(start, make_tensor("x", datatype, -1, maxLength=1 << 21))
    random, dtype = np.random.default_rng(0), np.dtype(f"<f{int(datatype[2:]) // 8}")
    for size in (1, 7, 100, 5000, (5 << 20) // 2 // dtype.itemsize):
        array = np.frombuffer(random.bytes(2 * size * dtype.itemsize), dtype).reshape(2, size).copy()
        array[np.isinf(array)] = 0
        tensor = make_tensor("x", datatype, 2, size, parameters={"binary_data_size": array.nbytes})
        document = {"inputs": [tensor], "parameters": {"binary_data_output": True}}
        if size <= 5000:
            assert served.post_binary(document, array.tobytes()).status == 200
        array[1, column := random.integers(size)] = np.inf * (-1) ** size
        assert f"row 1, column {column};" in get_error(served.post_binary(document, array.tobytes()))


def encode_image(size: tuple[int, int], kind: str = "PNG", mode: str = "RGB", orientation: int = 1) -> bytes:
    pixels = np.random.default_rng(0).integers(0, 256, (size[1], size[0], 3), np.uint8)
    exif, file = Image.Exif(), BytesIO()
    exif[0x0112] = orientation
    Image.fromarray(pixels).convert(mode).save(file, kind, exif=exif)
    return file.getvalue()


def list_installed_formats() -> list[str]:
    Image.init()
    return [image_format.pillow_name for image_format in IMAGE_FORMATS if image_format.pillow_name in Image.SAVE]


@pytest.mark.parametrize(
    ("tensor", "pixels"),
    [
        (make_tensor("x", "UINT8", -1, -1, 3, maxLength=32), None),
        (make_tensor("x", "FP32", 3, 8, 6), PixelRange.IMAGENET),
        (make_tensor("x", "FP32", 1, 10, -1, maxLength=32), PixelRange.SHARES),
    ],
)
def test_image_body_gives_the_same_row_as_the_cli(
    start: Start, tmp_path: Path, tensor: dict[str, Any], pixels: PixelRange | None
) -> None:
    served = start_echo(start, tensor)
    model = discover_model(f"http://{served.url}")
    for image in (
        encode_image((20, 10)),
        encode_image((200, 150), mode="RGBA"),
        encode_image((20, 10), mode="P", orientation=8),
        encode_image((60, 40), "JPEG", orientation=6),
        encode_image((20, 10), "JPEG", "CMYK"),
        *(encode_image((20, 10), kind, orientation=6) for kind in list_installed_formats()),
    ):
        (tmp_path / "image.png").write_bytes(image)
        expected = list_images(tmp_path).rows(model, pixels, resize=True)["x"]
        path = f"{INFER}?pixels={pixels}" if pixels else INFER
        (output,) = served.post(image, path=path, Content_Type="application/x-www-form-urlencoded").json["outputs"]
        np.testing.assert_array_equal(np.array(output["data"], expected.dtype).reshape(output["shape"]), expected)


def test_image_is_turned_upright_and_resizing_is_reported(start: Start) -> None:
    served = start_echo(start, make_tensor("x", "UINT8", -1, -1, 3, maxLength=32))
    stored = np.asarray(Image.open(BytesIO(image := encode_image((4, 2), orientation=6))))
    assert served.post(image, path=V1).json == {"predictions": [np.rot90(stored, -1).tolist()]}
    assert "from 64 x 16 to 32 x 8" in served.post(encode_image((64, 16))).json["parameters"]["hint"]
    assert "64 x 16" in get_error(served.post(encode_image((64, 16)), path=f"{INFER}?resize=false"))
    outputs = served.post(image, path=f"{INFER}?return_members=true&classification=2").json["outputs"]
    assert [(output["name"], output["shape"]) for output in outputs] == [("y0", [1, 2]), ("y0@a", [1, 2])]


def test_every_image_format_has_the_same_limits(start: Start) -> None:
    served = start_echo(start, make_tensor("x", "UINT8", 8, 8, 3), serving={"maxBodyMib": 1})
    for kind in list_installed_formats():
        huge = BytesIO()
        Image.new("L", (1000, 501)).save(huge, kind)
        assert "501000 pixels" in get_error(served.post(huge.getvalue()), 413), kind
    for kind in ("ICO", "EPS"):
        error = get_error(served.post(encode_image((16, 16), kind)))
        assert FORMAT_NAMES in error and "convert it to PNG" in error


@pytest.mark.filterwarnings("ignore:Corrupt EXIF", "ignore:Tag data larger than file")
def test_invalid_images_are_rejected(start: Start, served: Any) -> None:
    images = start_echo(start, make_tensor("x", "FP32", 3, 8, 8), serving={"maxBodyMib": 1})
    path, good, huge = f"{INFER}?pixels=0-1", encode_image((64, 64), "JPEG"), BytesIO()
    Image.new("1", (1000, 501)).save(huge, "PNG")
    assert "501000 pixels" in get_error(images.post(huge.getvalue(), path=path), 413)
    assert "?pixels=0-1" in get_error(images.post(good))
    assert "8 bits" in get_error(images.post(encode_image((8, 8), mode="I;16"), path=path))
    assert "expected 2 x 2" in get_error(served.post(good, path=path))  # four features are no place for a photo
    assert "'x' FP32 [5]" in get_error(start_echo(start, make_tensor("x", "FP32", 5)).post(good, path=path))
    random = np.random.default_rng(0)
    for image in (good, encode_image((16, 16))):
        assert "image" in get_error(images.post(image[: len(image) // 2], path=path))
        for _ in range(60):
            damaged = np.frombuffer(image, np.uint8).copy()
            damaged[random.integers(4, 200, 3)] = random.integers(0, 256, 3)
            assert images.post(damaged.tobytes(), path=path).status in (200, 400, 413)


def test_event_loop_runs_while_an_image_is_decoded(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    served = start_echo(start, make_tensor("x", "UINT8", 8, 8, 3))
    started, resume, convert = threading.Event(), threading.Event(), ImageLayout.convert

    def convert_slowly(*arguments: Any) -> Any:
        started.set()
        assert resume.wait(20)
        return convert(*arguments)

    monkeypatch.setattr(ImageLayout, "convert", convert_slowly)
    image = encode_image((8, 8))
    with served.wire() as wire:
        wire.send(served.head(image) + image)
        assert started.wait(20)
        assert served.get("/v2/health/live").status == 200
        resume.set()
        assert wire.receive().status == 200
