"""Code that names a GPU runs in a worker without one."""

from __future__ import annotations

import io
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import BertConfig, BertModel

from ensemble_runtime.models.devices.placement import ON_CPU, apply_placement, load_pickle

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="a CPU worker sees no GPU")

ONES = torch.ones(2)


@pytest.mark.parametrize("device_map", ["cuda", "cuda:1", {"": 0}])
def test_transformers_loads_onto_the_cpu(tmp_path, device_map):
    config = BertConfig(vocab_size=8, hidden_size=4, num_hidden_layers=1, num_attention_heads=1, intermediate_size=4)
    original = BertModel(config).eval()
    original.save_pretrained(tmp_path)
    tokens = torch.tensor([[1, 2, 3]])

    with apply_placement():
        model = BertModel.from_pretrained(tmp_path, device_map=device_map)
        output = model(tokens.cuda()).pooler_output
    torch.testing.assert_close(output, original(tokens).pooler_output)


@pytest.mark.parametrize("device", ["cuda", "cuda:1", 0])
def test_safetensors_loads_onto_the_cpu(tmp_path, device):
    save_file({"weight": ONES}, tmp_path / "weights.safetensors")
    with apply_placement():
        weights = load_file(tmp_path / "weights.safetensors", device=device)
    torch.testing.assert_close(weights["weight"], ONES)


def test_pool_that_the_code_has_started_follows_it_in_later_calls():
    start = threading.Thread.start
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            with apply_placement():
                assert pool.submit(ONES.cuda).result().is_cpu
        assert threading.Thread.start is start


def test_queries_tensor_types_and_generators_mean_the_cpu():
    earlier = torch.Generator()
    with apply_placement():
        assert torch.cuda.get_device_name(0) == "CPU"
        assert ONES.to(torch.cuda.current_device()).is_cpu
        assert torch.cuda.FloatTensor([1, 1]).equal(ONES)
        assert ONES.type(torch.cuda.LongTensor).dtype is torch.int64
        generator = torch.Generator(device="cuda").manual_seed(1)
        assert torch.rand(2, device="cuda", generator=generator).is_cpu
        assert isinstance(earlier, torch.Generator)
    assert torch.cuda.FloatTensor is not torch.FloatTensor
    assert load_pickle(io.BytesIO(pickle.dumps(torch.cuda.FloatTensor)), ON_CPU) is torch.FloatTensor
