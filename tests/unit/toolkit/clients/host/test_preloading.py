"""The libraries that a host imports for a request, and the hosts that a request must avoid."""

import pytest

from ensemble_runtime.commands.messages.profiling import CheckRequest
from ensemble_runtime.commands.table import CHECK, FETCH, PROBE, PROFILE_TRANSFORMS
from ensemblectl.checking.verify.commands import VERIFY
from ensemblectl.clients.host.libraries import Libraries
from ensemblectl.clients.host.preloading import find_libraries

CPU = {"name": "cpu0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}
GPU = {"name": "gpu0", "kind": "GPU", "type": "T4", "memoryBytes": 1, "uuid": "GPU-0"}


def find(model_format, command=CHECK, device=CPU):
    tensors = [{"name": "x", "datatype": "FP32", "shape": [1]}]
    member = {"name": "m", "model": {"uri": "file:///absent", "format": model_format}}
    return find_libraries(command, CheckRequest(members=[member], inputs=tensors, outputs=tensors, device=device))


@pytest.mark.parametrize(("command", "device"), [(CHECK, GPU), (PROBE, CPU), (PROFILE_TRANSFORMS, CPU)])
def test_gpus_and_measured_imports_get_a_host_without_libraries(command, device):
    needed = find("TorchScript", command, device)

    assert needed.modules == ()
    assert needed.can_follow(Libraries().merge(needed).merge(find("TorchScript", FETCH)))
    assert not needed.can_follow(find("TorchScript"))


def test_estimators_do_not_run_where_the_boosters_lack_scikit_learn():
    boosters = find("LightGBM").merge(find("XGBoost"))

    assert boosters.hidden == ("sklearn",)
    assert find("LightGBM", VERIFY).can_follow(boosters)
    assert not find("XGBoost", VERIFY).can_follow(boosters)
    assert not find("SKLearn").can_follow(boosters)
    assert find("SKLearn").merge(boosters).hidden == ()
