"""The runtime without two of the gateway's fast paths, for `gateway_paths`. Each has its own workload."""

from __future__ import annotations

import sys

from ensemble_runtime.__main__ import main
from ensemble_runtime.server.gateway.grpc import bursts
from ensemble_runtime.server.gateway.protocol import json_pieces, json_tensors

if __name__ == "__main__":
    # The gateway is forked from this process. A burst of one call holds none back.
    bursts.MAX_CALLS = 1
    # Below this limit, the library parses all records in one call.
    json_tensors.MAX_METADATA_BYTES = json_pieces.MAX_SPLIT_BYTES
    sys.exit(main())
