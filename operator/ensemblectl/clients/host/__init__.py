"""Runs the subcommands of `ensemble-runtime` for the toolkit, whose own process imports no model library.

Importing a library often takes longer than the work. A *host* is therefore a fork server in a given interpreter: it
imports what a subcommand needs, and forks a process for it. Later subcommands inherit those imports.

    client (`client`, `pool`, `process`) --> host (`server`) --> a process for each subcommand

- A host never loads a model, runs the user's code or initializes CUDA. A crash therefore ends only one subcommand.
- A host dies with its client, and its processes die with it. A server among them drains its requests first.
- The server of `up` needs no host once it is forked. Its host exits, and the client adopts the server.
- An import cannot be undone, so `libraries` states which hosts suit a subcommand, and `pool` starts another if needed.

The fork server of `multiprocessing` does not fit: a process has only one, and its imports are fixed when it starts.
"""
