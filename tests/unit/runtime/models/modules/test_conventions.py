"""A member's `precision` changes how its module is called, and not what the program gets."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from ensemble_runtime.config import Precision
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.models.modules.trees import is_channels_last
from support.modules import Bench


class Convolution(nn.Conv2d):
    def __init__(self, finish):
        super().__init__(3, 4, 3)
        self.finish = finish
        self.got_channels_last = None

    def forward(self, images):
        self.got_channels_last = is_channels_last(images)
        return self.finish(super().forward(images))


@pytest.mark.parametrize(
    ("precision", "finish", "is_reordered"),
    [
        (Precision.FP32, torch.relu, False),
        (Precision.FP16, torch.relu, True),
        (Precision.FP16, lambda maps: maps.view(len(maps), -1), False),
    ],
)
def test_images_are_channels_last_where_the_module_allows_it(precision, finish, is_reordered):
    module = Convolution(finish)
    images = torch.randn(2, 3, 6, 6)
    expected = module(images).detach()
    bench = Bench(convention=Convention().with_precision(precision, module), module=module)

    (output,) = bench.send((images,))

    assert module.got_channels_last == is_reordered
    assert_close(output, expected, check_stride=True)


@pytest.mark.parametrize("precision", [Precision.FP16, Precision.BF16])
def test_own_16_bits_stay(precision):
    with_autocast = Convention(autocast="float16")
    assert with_autocast.with_precision(precision, nn.Linear(2, 2)) == with_autocast
    assert Convention().with_precision(precision, nn.Linear(2, 2).half()) == Convention()
