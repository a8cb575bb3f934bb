"""Messages survive any fragmentation of the stream between a gateway and a transform worker."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest

from ensemble_runtime.server.shm.transform_channel import Finished, FrameDecoder, encode_frame


@pytest.mark.lengthy
def test_frames_are_decoded_from_any_fragments() -> None:
    for seed in range(40):
        random = Random(seed)
        sent = []
        stream = b""
        for _ in range(random.randint(1, 4)):
            frame = []
            for _ in range(random.randint(1, 3)):
                values = np.random.default_rng(len(sent)).random((random.choice([0, 1, 50, 5000]), 2))
                layout = random.choice([values, values.T, values[::-1], values.astype("S4")])
                frame.append(Finished(len(sent), {"y": layout}))
                sent.append(layout)
            stream += b"".join(encode_frame(frame))
        decoder = FrameDecoder()
        received = []
        while stream:
            size = random.choice([1, 7, 16, 1000, 100_000])
            received += decoder.feed(stream[:size])
            stream = stream[size:]
        assert [message.task for message in received] == list(range(len(sent)))
        for message, values in zip(received, sent, strict=True):
            np.testing.assert_array_equal(message.result["y"], values, strict=True)


@pytest.mark.parametrize("dtype", ["?", "u1", ">i4", "f2", "O"])
@pytest.mark.parametrize("shape", [(), (0, 3), (2, 3)])
def test_small_array_arrives_writable(shape: tuple[int, ...], dtype: str) -> None:
    values = np.ones(shape, dtype)

    (message,) = FrameDecoder().feed(b"".join(encode_frame([Finished(0, {"y": values})])))

    np.testing.assert_array_equal(message.result["y"], values, strict=True)
    assert message.result["y"].flags.writeable
