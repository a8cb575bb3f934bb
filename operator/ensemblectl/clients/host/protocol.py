"""The messages between a client and a host, which may run another version of Python.

To start a process, the client sends four file descriptors over the host's socket: a new channel, and the standard
streams. On that channel it then sends a `ForkRequest`, and later any signal numbers. The host responds with the exit
code. It kills a process whose channel the client has closed. All messages on a channel are JSON.

After a request with `ends_host`, the only message is the pid, which the process sends once it is the client's child.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

DESCRIPTOR_COUNT = 4
GROUP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
"""A host blocks these. They may reach the client's whole process group, and the client needs the host to clean up."""


@dataclass(frozen=True)
class ForkRequest:
    """A subcommand to run, and the modules that the host imports first."""

    arguments: Sequence[str]
    """The command line of `ensemble-runtime`."""
    variables: Mapping[str, str]
    """Additions to the host's environment."""
    is_server: bool
    """A server gets its own process group, so that Ctrl-C reaches only the client, which stops it gracefully."""
    modules: Sequence[str] = ()
    hidden: Sequence[str] = ()
    """See `preload`."""
    named: Sequence[str] = ()
    """See `Libraries.named`."""
    forks_first: bool = False
    """Whether the modules are for later subcommands, so that the host imports them while this one runs."""
    ends_host: bool = False
    """Whether the host exits after the fork. The client must adopt orphans."""
