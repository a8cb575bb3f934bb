"""Calls share batches only where each still gets the module's own result."""

import random
from collections import namedtuple

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.runner import ChangedArgumentsError
from ensemble_runtime.models.modules.trees import flatten
from support.modules import Bench, read_result

Scores = namedtuple("Scores", "values best")


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.forward = function


class Tagger(nn.Module):
    """Scores each token against the text's mean. It has as many features as one of the padded lengths."""

    def __init__(self, *, reads_mask=True):
        super().__init__()
        self.embedding = nn.Embedding(8, 16)
        self.positions = nn.Embedding(40, 16)
        self.reads_mask = reads_mask

    def forward(self, ids, mask):
        tokens = self.embedding(ids) + self.positions(torch.arange(ids.shape[1]))
        weights = (mask if self.reads_mask else torch.ones_like(mask))[..., None]
        mean = (tokens * weights).sum(1) / weights.sum(1)
        return {"mean": mean, "tokens": tokens * mean[:, None]}


class Versatile(nn.Module):
    """Takes a tensor, a list or a dict, and returns a tree that depends on its constants."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(()))

    def forward(self, values, scale=1, *, form="tensor"):
        parts = [values] if torch.is_tensor(values) else list(values.values()) if type(values) is dict else values
        total = sum((part * self.weight.to(part.dtype)).flatten(1).sum(1, keepdim=True) for part in parts) * scale
        if form == "tensor":
            return total
        if form == "centered":
            return total - total.double().mean()
        if form == "scalar":
            return total.sum()
        return {"scores": Scores(total, parts[0].flatten(1).argmax(1)), "parts": [parts[-1] + 1, None, scale]}


def make_text(length):
    ids = torch.randint(1, 8, (1, length))
    return ids, torch.ones_like(ids)


def make_arguments(chance):
    rows = chance.choice([1, 1, 1, 2, 3, 11])
    shape = chance.choice([(3,), (5,), (2, 4, 4)])
    dtype = chance.choice([torch.float32, torch.float32, torch.float64, torch.int64])
    first, second = ((torch.randn(rows, *shape) * 9).to(dtype) for _ in range(2))
    if len(shape) == 3 and chance.random() < 0.5:
        first = first.contiguous(memory_format=torch.channels_last)
    values = chance.choice([first, first, [first, second], {"a": first, "b": second[:1]}])
    form = chance.choice(["tensor", "tensor", "tree", "tree", "centered", "scalar"])
    return (values, chance.choice([1, 1, 1, 2])), {"form": form}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.mark.lengthy
@pytest.mark.parametrize("number", range(4))
def test_each_of_many_mixed_calls_gets_the_result_of_that_call_alone(number):
    chance = random.Random(number)
    modules = {"a": Versatile(), "b": Versatile(), "tagger": Tagger()}
    bench = Bench(**modules)
    sent = []
    for _ in range(600):
        if chance.random() < 0.25:
            members, arguments = ("tagger",), (make_text(chance.randint(1, 40)), {})
        else:
            members, arguments = chance.choice([("a",), ("a", "b"), ("a", "b")]), make_arguments(chance)
        sent.append((Call(members, flatten(arguments)), arguments))
        bench.executor.submit(sent[-1][0])
        while chance.random() < 0.3:
            bench.executor.step()
    bench.executor.run()

    for call, (args, kwargs) in sent:
        for member in call.members:
            with torch.no_grad():
                expected = flatten(modules[member](*args, **kwargs))
            assert call.results[member].skeleton == expected.skeleton
            assert_close(call.results[member].tensors, expected.tensors, atol=1e-4, rtol=1e-5)
    assert sum(count for count in bench.count_calls() if count > 1) > 100


def test_waiting_calls_of_all_folds_share_a_batch_up_to_its_size():
    folds = {"a": nn.Linear(3, 2), "b": nn.Linear(3, 2)}
    bench = Bench(**folds)
    bench.warm_up(torch.randn(1, 3))
    rows = torch.randn(11, 1, 3)
    calls = [Call(("a", "b"), flatten(((row,), {}))) for row in rows]

    bench.executor.run(*calls)

    assert bench.count_calls() == [8, 3]
    for name, fold in folds.items():
        assert_close(torch.stack([read_result(call, name) for call in calls]), fold(rows).detach())


@pytest.mark.parametrize(
    "function",
    [
        lambda rows: rows.clamp(min=rows.max() - 80),  # it shows only beside a much larger row
        lambda rows: rows.softmax(0),
        lambda rows: rows.cumsum(0),
        lambda rows: rows.flip(0),
        lambda rows: (rows @ rows.T).amax(1),
        lambda rows: rows.squeeze(),
        lambda rows: rows / len(rows),
    ],
)
def test_rows_that_depend_on_their_neighbours_get_one_call_at_a_time(function):
    bench = Bench(module=Function(function))
    bench.warm_up(torch.randn(1, 3))
    for loudness in (1, 1000):
        rows = [torch.randn(1, 3), torch.randn(1, 3) * loudness, torch.randn(1, 3)]
        assert_close(bench.send(*zip(rows)), [function(row) for row in rows])


def test_equal_rows_do_not_vouch_for_different_ones():
    bench = Bench(module=Function(lambda rows: rows.flip(0)))
    bench.warm_up(torch.ones(1, 3))
    bench.send(*zip(torch.ones(4, 1, 3)))
    rows = torch.randn(4, 1, 3)
    assert_close(torch.stack(bench.send(*zip(rows))), rows)


def test_error_fails_only_its_own_call():
    embedding = nn.Embedding(4, 2)
    bench = Bench(module=embedding)
    bench.warm_up(torch.tensor([[0]]))

    first, faulty, last = bench.send(*zip(torch.tensor([[[1]], [[9]], [[3]]])))

    assert bench.count_calls() == [3]
    assert isinstance(faulty, IndexError)
    assert_close(torch.cat([first, last])[:, 0], embedding.weight[[1, 3]].detach())


def test_module_that_writes_to_its_arguments_is_reported():
    (result,) = Bench(module=nn.ReLU(inplace=True)).send((torch.randn(1, 3),))
    assert isinstance(result, ChangedArgumentsError)


@pytest.mark.parametrize(("reads_mask", "counts"), [(True, [3, 2]), (False, [1] * 5)])
def test_texts_share_a_batch_if_padding_changes_nothing(reads_mask, counts):
    tagger = Tagger(reads_mask=reads_mask).requires_grad_(False)
    bench = Bench(tagger=tagger)
    bench.warm_up(*make_text(36))
    for _ in range(2):
        bench.batches.clear()
        texts = [make_text(length) for length in (3, 9, 16, 33, 35)]  # 64 tokens would exceed its positions
        assert_close(bench.send(*texts), [tagger(*text) for text in texts])
    assert bench.count_calls() == counts


def test_rounding_in_16_bits_does_not_end_batches():
    network = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 8)).bfloat16()
    # A batch moves each output by its last bit, as another kernel would.
    bench = Bench(network=Function(lambda rows: network(rows) * (1 + 2**-7 * (len(rows) > 1))))
    bench.warm_up(torch.randn(1, 256).bfloat16())
    for _ in range(2):
        bench.send(*zip(torch.randn(4, 1, 256).bfloat16()))
    assert bench.count_calls() == [4, 4]
