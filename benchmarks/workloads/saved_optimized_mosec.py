"""The mosec server for saved_optimized.py."""

import os

import numpy as np
import torch
from mosec import Server, Worker

from benchmarks.workloads import saved_optimized_functions as functions
from benchmarks.workloads.records_mosec import BATCH_WAIT_MS
from benchmarks.workloads.saved_mosec import Photos


class Classifier(Worker):
    """The networks run once for the flips of all photos in a batch."""

    deserialize = Photos.deserialize
    serialize = Photos.serialize

    def __init__(self) -> None:
        super().__init__()
        torch.set_num_threads(1)
        networks = functions.load_networks().values()
        self._networks = [network.to(memory_format=torch.channels_last) for network in networks]

    def forward(self, data: list[np.ndarray]) -> list[int]:
        """Return the class of each photo of a batch."""
        return functions.classify_photos(self._networks, data)


if __name__ == "__main__":
    server = Server()
    batching = {"max_batch_size": int(os.environ["BATCH"]), "max_wait_time": BATCH_WAIT_MS}
    server.append_worker(Classifier, num=int(os.environ["PROCESSES"]), timeout=60, route="/predict", **batching)
    server.run()
