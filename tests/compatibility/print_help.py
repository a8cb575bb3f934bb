"""Prints the exit code and the output of `ensemblectl COMMAND --help` for each argument, as JSON.

One process runs all commands, because each start takes a second.
"""

import contextlib
import io
import json
import sys

from ensemblectl.__main__ import ensemblectl


def request_help(command: str) -> dict[str, object]:
    sys.argv = ["ensemblectl", *command.split(), "--help"]
    output = io.StringIO()
    exit_code = 0
    with contextlib.redirect_stdout(output):
        try:
            ensemblectl()
        except SystemExit as error:
            exit_code = error.code or 0
    return {"exitCode": exit_code, "output": output.getvalue()}


if __name__ == "__main__":
    print(json.dumps({command: request_help(command) for command in sys.argv[1:]}))
