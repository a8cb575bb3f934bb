"""Trees of tensors cross a channel unchanged."""

import random
import socket

import pytest
import torch
from torch.testing import assert_close

from ensemble_runtime.models.modules.trees import flatten, is_channels_last, rebuild
from ensemble_runtime.server.cells.modules.channel import Channel, Request

DTYPES = (torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float32, torch.complex64)


@pytest.fixture
def channels():
    first, second = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with first, second:
        yield Channel(first), Channel(second)


def make_tensor(chance):
    shape = [chance.choice([0, 1, 2, 3, 3, 17]) for _ in range(chance.randint(0, 4))]
    tensor = (torch.rand(shape) * 9).to(chance.choice(DTYPES))
    if len(shape) == 4 and chance.random() < 0.5:
        return tensor.contiguous(memory_format=torch.channels_last)
    return tensor.transpose(0, -1) if shape and chance.random() < 0.3 else tensor


def test_any_tree_arrives_with_its_values_and_its_memory_format(channels):
    chance = random.Random(0)
    torch.manual_seed(0)
    for turn in range(200):
        value = {"list": [make_tensor(chance) for _ in range(chance.randint(0, 3))], "one": make_tensor(chance)}
        sender, receiver = channels[turn % 2], channels[1 - turn % 2]
        sent = flatten(value)

        sender.send(Request(("a",), sent, False))
        received = receiver.receive().arguments

        assert_close(rebuild(received, "cpu"), value, atol=0, rtol=0)
        assert list(map(is_channels_last, received.tensors)) == list(map(is_channels_last, sent.tensors))


def test_closed_channel_raises(channels):
    channels[0].connection.close()
    with pytest.raises(ConnectionResetError):
        channels[1].receive()
