"""The search for the longest input that a member accepts."""

from ensemblectl.saving.running.prober import Prober
from ensemblectl.saving.tensors.members import find_max_length


def test_limit_of_a_model_is_found_exactly():
    assert find_max_length(lambda length: length <= 300, 10, 4096, Prober()) == 300


def test_timeout_is_not_bisected():
    prober = Prober()
    lengths = []

    def time_out_beyond_300(length):
        lengths.append(length)
        prober.timeouts += length > 300
        return length <= 300

    assert find_max_length(time_out_beyond_300, 10, 4096, prober) == 64
    assert lengths == [4096, 512, 64]
