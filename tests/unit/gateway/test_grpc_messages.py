"""gRPC's messages: found in whatever pieces they come, and the same whether they are parsed or known."""

from __future__ import annotations

import gzip
import zlib
from contextlib import suppress
from itertools import pairwise

import orjson
import pytest
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from hypothesis import example, given
from hypothesis import strategies as st

from ensemble_runtime.gateway.errors import RequestError
from ensemble_runtime.gateway.grpc import framing
from ensemble_runtime.gateway.grpc.conversion import to_body, to_response
from ensemble_runtime.gateway.grpc.framing import Messages, Packed, framed
from ensemble_runtime.gateway.grpc.known_messages import KnownAnswers, KnownRequests
from ensemble_runtime.gateway.grpc.long_messages import parted
from ensemble_runtime.gateway.grpc.messages import message_class
from ensemble_runtime.gateway.grpc.nghttp2 import BrokenError, Session, fields
from ensemble_runtime.gateway.response import Response

MOST = 1000
GROUP = 3
"""A wire type of protobuf."""
REQUEST = message_class("inference.ModelInferRequest")
CODERS = {b"gzip": gzip.compress, b"deflate": zlib.compress}


def compressed(data: bytes) -> bytes:
    return b"\1" + len(data).to_bytes(4, "big") + data


@given(
    st.lists(st.binary(max_size=50)), st.lists(st.integers(0, 300)), st.sampled_from([b"", *CODERS]), st.integers(1, 50)
)
def test_messages_are_found_in_any_pieces(sent: list[bytes], cuts: list[int], coding: bytes, long: int) -> None:
    coder = CODERS.get(coding)
    data = b"".join(compressed(coder(each)) if coder is not None else framed(each) for each in sent)
    places = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
    messages = Messages(MOST, coding)
    pieces = [data[begin:end] for begin, end in pairwise(places)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(framing, "LARGE_BODY_BYTES", long)
        found = [message for piece in pieces for message in messages.feed(piece)]
        assert [message.whole() if isinstance(message, Packed) else message for message in found] == sent


@pytest.mark.parametrize(
    ("data", "coding", "status"),
    [
        (framed(bytes(MOST + 1)), b"", 413),
        (framed(bytes(MOST + 1))[:5], b"", 413),
        (compressed(gzip.compress(bytes(MOST + 1))), b"gzip", 413),
        (compressed(gzip.compress(b"a" * 50)[:-9]), b"gzip", 400),
        (compressed(b"no gzip"), b"gzip", 400),
        (compressed(b"?"), b"br", 415),
    ],
    ids=["large", "large-head", "large-inside", "cut", "garbled", "unknown"],
)
def test_what_cannot_be_read_is_refused(data: bytes, coding: bytes, status: int) -> None:
    with pytest.raises(RequestError) as refusal:
        Messages(MOST, coding).feed(data)
    assert refusal.value.status == status


@pytest.mark.parametrize(
    ("data", "status"),
    [(gzip.compress(bytes(5000)), 413), (gzip.compress(bytes(900))[:-4], 400), (b"no gzip", 400)],
    ids=["large", "cut", "garbled"],
)
def test_the_same_of_long_ones(data: bytes, status: int) -> None:
    with pytest.raises(RequestError) as refusal:
        Packed(data, 31, MOST).whole()
    assert refusal.value.status == status


@given(st.binary(max_size=100))
def test_any_bytes_are_messages_or_refused(data: bytes) -> None:
    try:
        found = Messages(MOST, b"gzip").feed(data)
    except RequestError:
        return
    assert all(len(each) <= MOST for each in found)


def request(model: str, id_: str, tensors: list[bytes], priority: int) -> bytes:
    made = REQUEST(model_name=model, id=id_, raw_input_contents=tensors)
    if priority:
        made.parameters["priority"].int64_param = priority
    for place, tensor in enumerate(tensors):
        made.inputs.add(name=f"x{place}", datatype="UINT8", shape=[len(tensor)])
    raw: bytes = made.SerializeToString()
    return raw


requests = st.builds(
    request,
    st.sampled_from("ab"),
    st.sampled_from(["", "", "7"]),
    st.lists(st.sampled_from([b"", b":", b"::", b"abc", bytes(130)]), max_size=3),
    st.integers(0, 2),
)


@given(st.lists(requests, max_size=12))
def test_known_requests_are_what_parsed_ones_are(sent: list[bytes]) -> None:
    known = KnownRequests(REQUEST.FromString)
    for raw in sent + sent:
        parsed = REQUEST.FromString(raw)
        for found in (known.read(raw), known.read(memoryview(raw))):  # long ones come so
            assert (found.json, [bytes(tensor) for tensor in found.tensors]) == to_body(parsed)
            assert found.id == parsed.id


@given(st.binary(max_size=40) | st.lists(requests, max_size=2).map(b"".join), st.integers(0, 40))
@example(b"ST", 2)
def test_a_long_request_is_taken_apart_as_it_is_parsed(data: bytes, cut: int) -> None:
    raw = data[:-cut] if cut < len(data) else data
    try:
        rest, tensors = parted(memoryview(raw))
    except RequestError:
        with suppress(DecodeError):  # or it has a group, which no client writes
            assert GROUP in {field.wire_type for field in UnknownFieldSet(REQUEST.FromString(raw))}
        return
    try:
        whole = REQUEST.FromString(raw)
    except DecodeError:
        with pytest.raises(DecodeError):  # of what is within the others, or has a field's number and not its type
            REQUEST.FromString(rest)
        return
    assert [bytes(tensor) for tensor in tensors] == list(whole.raw_input_contents)
    del whole.raw_input_contents[:]
    assert REQUEST.FromString(rest) == whole


def test_a_request_that_differs_in_its_tensors_alone_is_not_parsed_again() -> None:
    parsed: list[bytes] = []
    known = KnownRequests(lambda raw: parsed.append(raw) or REQUEST.FromString(raw))
    for value in range(5):
        assert bytes(known.read(request("a", "", [bytes([value] * 9)], 0)).tensors[0]) == bytes([value] * 9)
    assert len(parsed) == 1


@given(st.lists(st.tuples(st.lists(st.binary(max_size=9), max_size=3), st.sampled_from(["", "7"])), max_size=8))
def test_known_answers_are_what_written_ones_are(sent: list[tuple[list[bytes], str]]) -> None:
    known = KnownAnswers()
    for tensors, request_id in sent + sent:
        outputs = [
            {"name": "y", "datatype": "UINT8", "shape": [len(t)], "parameters": {"binary_data_size": len(t)}}
            for t in tensors
        ]
        json = orjson.dumps({"model_name": "m", "model_version": "1", "outputs": outputs})
        answer = Response(200, (json, *tensors), len(json))
        (raw,) = Messages(MOST, b"").feed(known.write(answer, request_id))
        found = message_class("inference.ModelInferResponse").FromString(raw)
        assert found == to_response(answer, request_id)
        assert list(found.raw_output_contents) == tensors
        long = Response(200, (json, *map(memoryview, tensors)), len(json))
        assert bytes(known.write(long, request_id)) == framed(raw)


def test_a_connection_that_has_ended_takes_no_harm_from_late_answers() -> None:
    session, head = Session(), fields([(b":status", b"200")])
    assert session.to_send(1 << 20)  # its settings
    session.close()
    session.begin(1, head)
    session.send(1, b"late", head)
    session.refuse(3, head)
    assert session.to_send(1 << 20) == b"" and not session.wants_to_send
    session.close()


@given(st.binary(max_size=300), st.booleans())
def test_any_bytes_are_http2_or_end_the_connection(data: bytes, greeted: bool) -> None:
    greeting = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\4" + bytes(5)
    session = Session()
    try:
        session.receive((greeting if greeted else b"") + data)
        session.to_send(1 << 20)
    except BrokenError as error:
        assert str(error)
    finally:
        session.close()
