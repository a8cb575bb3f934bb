"""The weights of recurrent layers are moved into one block for cuDNN, in both of torch's file formats."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from ensemble_runtime.models.backends.torch.graph import flatten_recurrent_weights

LAYERS = {
    "LSTM": lambda: nn.LSTM(3, 4, num_layers=2, bidirectional=True),
    "projected LSTM": lambda: nn.LSTM(3, 4, proj_size=2),
    "GRU": lambda: nn.GRU(3, 4, bias=False),
    "RNN": lambda: nn.RNN(3, 4, nonlinearity="relu"),
}


def flatten_like_cudnn(layer: nn.RNNBase) -> None:
    weights = list(layer.parameters())
    nn.utils.vector_to_parameters(nn.utils.parameters_to_vector(weights).detach(), weights)


def count_blocks(module: nn.Module) -> int:
    return len({weight.untyped_storage().data_ptr() for weight in module.parameters()})


class Net(nn.Module):
    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x):
        return self.layer(x)[0]


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("name", "is_traced"), [*((name, True) for name in LAYERS), ("GRU", False)])
def test_layer_gets_one_block_and_keeps_its_outputs(name, is_traced, monkeypatch):
    net, x = Net(LAYERS[name]()).eval(), torch.rand(5, 2, 3)
    expected = net(x)
    module = torch.jit.trace(net, x, check_trace=False) if is_traced else torch.export.export(net, (x,)).module()
    assert count_blocks(module) > 1

    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_like_cudnn)
    flatten_recurrent_weights(module)

    assert count_blocks(module) == 1
    torch.testing.assert_close(module(x), expected)


def test_custom_layer_with_the_same_names_is_unchanged(monkeypatch):
    layer = nn.ParameterDict(
        {"weight_ih_l0": torch.rand(16, 3), "weight_hh_l0": torch.rand(16, 4), "gain": torch.ones(4)}
    )
    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_like_cudnn)
    flatten_recurrent_weights(layer)
    assert count_blocks(layer) == 3
