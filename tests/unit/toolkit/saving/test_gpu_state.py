"""`save` cannot observe the GPU code of other libraries than torch, so it finds those that have loaded some."""

import mmap
from contextlib import ExitStack

from ensemblectl.saving.reading.gpu_state import list_other_gpu_libraries


def test_library_is_listed_while_its_cuda_code_and_the_driver_are_loaded(tmp_path):
    with ExitStack() as stack:
        for name in ("libcuda.so.1", "xla_cuda_plugin.so"):
            assert "JAX" not in list_other_gpu_libraries()
            (tmp_path / name).write_bytes(b"0")
            file = stack.enter_context((tmp_path / name).open("r+b"))
            stack.enter_context(mmap.mmap(file.fileno(), 0))
        assert "JAX" in list_other_gpu_libraries()
