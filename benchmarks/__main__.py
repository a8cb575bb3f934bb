"""`make bench`: runs a benchmark by its name, or lists them. The list needs no virtual environment."""

from __future__ import annotations

import subprocess
import sys
from typing import NamedTuple


class Benchmark(NamedTuple):
    summary: str
    modules: list[str]
    """They run in this order, and each gets the arguments."""
    needs_nodes: bool = False


BENCHMARKS = {
    "analysis": Benchmark(
        "How often the default analysis passes a refit, and rejects a mistake", ["workloads.analysis"]
    ),
    "autoscale": Benchmark(
        "The autoscaling policy compared with HPAs, in simulation (ENSEMBLES_TRACES=FOLDER adds traces)",
        ["cluster.autoscale"],
    ),
    "before": Benchmark(
        "Throughput and latency compared with another commit: BASE=HEAD~1 [ONLY=planned] (needs wrk)",
        ["serving.before"],
    ),
    "breadth": Benchmark(
        "Ordinary ensembles with default settings, compared with the same objects behind mosec (needs wrk)",
        ["workloads.breadth"],
    ),
    "cascade": Benchmark("Requests/s with and without a cascade (needs wrk)", ["serving.cascade"]),
    "cluster": Benchmark(
        "Seconds from kubectl apply to the first prediction (root on Linux)",
        ["cluster.first_prediction"],
        needs_nodes=True,
    ),
    "cpu-batches": Benchmark(
        "Small networks in shared batches on a CPU, compared with their engines", ["workloads.cpu_batches"]
    ),
    "cuda-provider": Benchmark(
        "Engines, captures and memory of real architectures on ONNX Runtime's CUDA provider (needs no GPU)",
        ["gpu.cuda_provider"],
    ),
    "explanations": Benchmark(
        "Explanations of tree folds, compared with shap, and the latency of predictions beside them (needs wrk)",
        ["workloads.explanations"],
    ),
    "folds": Benchmark("Folds of one architecture, with and without model fusion (needs wrk)", ["serving.folds"]),
    "functions": Benchmark(
        "Saved functions on their first start, compared with the same functions behind mosec (needs wrk)",
        ["workloads.functions"],
    ),
    "gateway-paths": Benchmark(
        "The gateway with and without gRPC bursts and JSON parsing in pieces (needs h2load)", ["serving.gateway_paths"]
    ),
    "gpu-projects": Benchmark(
        "Four GPU projects after `ensemblectl save`, compared with their own code (needs wrk; rehearses without a GPU)",
        ["gpu.gpu_projects"],
    ),
    "grpc": Benchmark(
        "gRPC against an empty grpcio handler, and against HTTP (needs wrk and h2load)",
        ["serving.grpc_beside_empty", "serving.grpc_beside_http"],
    ),
    "interfaces": Benchmark(
        "Time of a saved function through JSON, CSV, V2, gRPC and the Python client", ["serving.record_interfaces"]
    ),
    "member-loop": Benchmark(
        "A saved function that calls twelve members in a loop on simulated GPUs, compared with a rule (needs wrk)",
        ["serving.member_loop"],
    ),
    "neural-projects": Benchmark(
        "Six neural projects after `ensemblectl save`, compared with their own code behind mosec (needs wrk)",
        ["workloads.neural_projects"],
    ),
    "operator": Benchmark(
        "The operator's resource usage with 1,000 ensembles on 1,000 nodes (builds a control plane once)",
        ["cluster.operator_scale"],
    ),
    "partition": Benchmark(
        "Recurrent models on two cores against one, and against the machine's capacity",
        ["partition.partition", "partition.partition_wide"],
    ),
    "photos": Benchmark(
        "Throughput for 1080p JPEGs, and latency of small photos while a large one is tiled (needs wrk)",
        ["workloads.photos"],
    ),
    "planner": Benchmark("Gain of the planner over its baseline, over many random problems", ["planner.planner_sweep"]),
    "real": Benchmark(
        "Published image and text models, compared with mosec and with no server (needs wrk)", ["workloads.real"]
    ),
    "records": Benchmark(
        "JSON records for tree ensembles, compared with their libraries and ONNX Runtime behind mosec (needs wrk)",
        ["workloads.records"],
    ),
    "score": Benchmark(
        "Batch inference with saved functions, compared with scripts around them", ["workloads.score_functions"]
    ),
    "shared-layers": Benchmark(
        "Folds with a frozen backbone or frozen lower layers, compared with OpenVINO behind mosec",
        ["workloads.shared_layers"],
    ),
    "simplex": Benchmark(
        "Planning time with the planner's simplex solver, compared with SciPy's HiGHS", ["planner.simplex"]
    ),
    "simulated": Benchmark("Measured and predicted throughput on simulated GPUs", ["planner.simulated"]),
    "soak": Benchmark(
        "Check for wrong responses and leaks in ten minutes of load with injected faults (ARGS='--seconds 60')",
        ["serving.soak"],
    ),
    "stacking": Benchmark("Folds of real tabular networks, with and without stacked operators", ["serving.stacking"]),
    "tables": Benchmark("CPU time of reading a CSV file, compared with pandas", ["workloads.tables"]),
    "tabular-projects": Benchmark(
        "Twelve tabular projects after `ensemblectl save`, compared with their own code behind mosec (needs wrk)",
        ["workloads.tabular_projects", "workloads.tabular_unseen"],
    ),
    "tree-kernel": Benchmark("CPU time of the tree kernel for each instruction set", ["workloads.tree_kernel"]),
    "unseen-projects": Benchmark(
        "Eight further projects through `up`, on large requests, as apps and through `score` (needs wrk)",
        ["workloads.unseen_projects", "workloads.unseen_interfaces"],
    ),
    "waits": Benchmark("Latency of small requests while large ones are served", ["serving.waits"]),
    "web-apps": Benchmark(
        "Flask and FastAPI apps after `ensemblectl save --app`, compared with gunicorn and uvicorn (needs wrk)",
        ["workloads.web_apps"],
    ),
}


def main() -> int:
    name = sys.argv[1] if len(sys.argv) > 1 else None
    if name not in BENCHMARKS:
        for listed_name, benchmark in BENCHMARKS.items():
            print(f"  make bench NAME={listed_name:16} {benchmark.summary}")
        if name is None:
            return 0
        print(f"NAME: got '{name}', expected one of the above", file=sys.stderr)
        return 2

    benchmark = BENCHMARKS[name]
    enclosure = [sys.executable, "tests/support/testbed/enclosure.py"] if benchmark.needs_nodes else []
    for module in benchmark.modules:
        exit_code = subprocess.call([*enclosure, sys.executable, "-m", f"benchmarks.{module}", *sys.argv[2:]])
        if exit_code:
            return exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
