"""`ensemblectl bench`, which runs a load test."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ensemblectl.cli.options import AddressArgument, OutputOption, PortOption
from ensemblectl.cli.output import OutputFormat, emit


def bench(
    address: AddressArgument,
    port: PortOption = 8000,
    connections: Annotated[
        int, typer.Option("--connections", "-c", min=1, max=4096, help="Concurrent connections.")
    ] = 16,
    rows: Annotated[int, typer.Option("--rows", "-r", min=1, max=65_536, help="Rows per request.")] = 1,
    seconds: Annotated[
        float, typer.Option("--seconds", "-s", min=0.1, max=3600, help="Duration of the measurement.")
    ] = 5.0,
    data: Annotated[
        Path | None, typer.Option(help="Rows or files of which the first few are sent in turn. Default: random rows.")
    ] = None,
    own_code: Annotated[
        bool,
        typer.Option(
            "--own-code",
            help="For the manifest of a saved program: also run its own code without a server, and compare the rates "
            "and the results. Without --data, both get the stored records.",
        ),
    ] = False,
    processes: Annotated[
        int, typer.Option(min=1, max=64, help="With --own-code, the processes that it runs in, after one alone.")
    ] = 4,
    output: OutputOption = OutputFormat.TABLE,
) -> None:
    """Run a load test against a running ensemble, and report throughput and latency.

    Each connection sends its next request after the previous response. A warm-up of a fifth of the
    duration comes first. The load generator competes for CPU with a server on the same machine, so compare only results
    with the same machine, connections and rows.

    [bold]Examples[/]

        ensemblectl bench http://127.0.0.1:8000

        ensemblectl bench http://127.0.0.1:8000 -c 8 -r 64 -s 10 -o json

        ensemblectl bench saved/ensemble.yaml --own-code -c 64
    """
    from ensemblectl.clients.gateway.load_generator import LoadOptions
    from ensemblectl.clients.gateway.server import resolve_server
    from ensemblectl.running.local.benchmark import benchmark_program, benchmark_server, render_benchmark
    from ensemblectl.running.local.own_code import read_program_spec

    load = LoadOptions(connections, rows, seconds)
    spec = read_program_spec(address) if own_code else None
    server = resolve_server(address, port)
    if spec is None:
        document = benchmark_server(server, load, data)
    else:
        document = benchmark_program(server, spec, load, data, processes)
    emit(output, document, lambda: render_benchmark(server, document))
