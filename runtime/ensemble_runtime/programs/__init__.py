"""The code around the members: saved `functions`, other `transforms`, and their stored check (`verification`).

- The user's program is the floor. It gets a record as it was sent, and its client gets the result as it was returned.
- A call that a member cannot compute runs on the model's own method.
- Nothing here knows a process, a socket or the arena. `calls` computes the members' calls in-process, and a worker
  passes in the object that sends them to cells.

It may import `models` and the layers below that.
"""
